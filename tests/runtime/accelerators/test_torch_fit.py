"""A build of torch that cannot use a host's GPUs is named, with what fixes it."""

from __future__ import annotations

import pytest
import torch
from torch.cuda import PYTORCH_RELEASES_CODE_CC

from distroml.runtime.accelerators.torch_fit import Build, installed_build, misfit

CPU, CU126, CU130 = (
    Build("2.13.0+cpu"),
    Build("2.13.0+cu126", "12.6"),
    Build("2.13.0+cu130", "13.0"),
)
V100, H100, B200 = ("V100", (7, 0)), ("H100", (9, 0)), ("B200", (10, 0))


@pytest.mark.parametrize(
    ("build", "driver", "cuda", "gpus", "says"),
    [
        (
            CU130,
            "570.86.15",
            "12.8",
            [H100],
            ["needs driver 580", "has 570.86.15", "torch==2.13.0+cu126 --index-url"],
        ),
        (CU130, "535.54.03", "", [("H100", None)], ["needs driver 580", "whl/cu126"]),
        (CU130, "580.65.06", "13.0", [V100], ["V100 (compute capability 7.0)", "whl/cu126"]),
        (CU126, "580.65.06", "13.0", [B200], ["no kernels for the B200", "whl/cu130"]),
        (CU130, "570.86.15", "12.8", [B200], ["whl/cu129"]),
        (CU130, "470.256.02", "11.4", [H100], ["Install driver 580 or newer."]),
        (CU130, "470.256.02", "11.4", [V100], ["Install driver 525 or newer. Run", "whl/cu126"]),
        (CU130, "580.65.06", "13.0", [V100, B200], ["No published build suits"]),
        (CPU, "580.65.06", "13.0", [H100], ["built without CUDA", "whl/cu130"]),
        (Build("2.8.0+cpu"), "580.65.06", "13.0", [H100], ["torch==2.8.0+cu128 "]),
        (Build("2.14.1+cu130", "13.0"), "570.86.15", "12.8", [B200], ["Install driver 580"]),
        (
            Build("2.15.0.dev20261101+cu130", "13.0"),
            "570.86.15",
            "12.8",
            [H100],
            ["a build of it for CUDA 12, or a newer driver"],
        ),
        (
            Build("2.9.0a0+50eac811a6.nv25.09", "13.0"),
            "570.86.15",
            "12.8",
            [H100],
            ["a build of it for CUDA 12"],
        ),
    ],
)
def test_the_cause_and_the_remedy_are_named(
    build: Build, driver: str, cuda: str, gpus: list, says: list[str]
) -> None:
    said = misfit(build, driver, cuda, gpus)
    assert [part for part in says if part not in said] == [], said


@pytest.mark.parametrize(
    ("build", "driver", "cuda", "gpu"),
    [
        pytest.param(CU126, "525.60.13", "12.0", V100, id="minor versions are compatible"),
        pytest.param(CU130, "535.54.03", "13.0", H100, id="a compatibility package"),
        pytest.param(Build("2.13.0a0+git1", "12.6"), "580.65.06", "13.0", B200, id="own kernels"),
        pytest.param(Build("2.13.0+cpu", has_plugin=True), "580.65.06", "13.0", H100, id="plugin"),
        pytest.param(Build("2.8.0+cu129", "12.9"), "580.65.06", "13.0", V100, id="older release"),
        pytest.param(CU130, "", "", H100, id="the driver does not tell"),
    ],
)
def test_possibly_compatible_torch_build_is_not_reported(
    build: Build, driver: str, cuda: str, gpu: tuple
) -> None:
    assert misfit(build, driver, cuda, [gpu]) == ""


def test_what_is_read_and_tabulated_is_what_torch_says() -> None:
    build = installed_build()
    assert (build.version, build.cuda) == (torch.__version__, torch.version.cuda or "")
    built = {cuda: by_host["x86_64"] for cuda, by_host in PYTORCH_RELEASES_CODE_CC.items()}
    ranges = {cuda: (divmod(min(all_), 10), (max(all_) // 10, 9)) for cuda, all_ in built.items()}
    assert ranges == build.published
