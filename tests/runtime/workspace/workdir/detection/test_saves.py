"""What earlier saves say of the present one, and how long a pause must be."""

from __future__ import annotations

import pytest

from distroml.model.trees import Entry
from distroml.runtime.workspace.workdir.detection import names
from distroml.runtime.workspace.workdir.detection.pauses import HABIT, Pauses
from distroml.runtime.workspace.workdir.detection.saves import (
    QUIET_S,
    Written,
    awaited,
    is_repeated,
    pattern_of,
    shrunk,
)


def save(paths: str) -> list[Written]:
    """In the order in which they were written."""
    return [
        Written(path, 0 if path.endswith("/") else at) for at, path in enumerate(paths.split(), 1)
    ]


@pytest.mark.parametrize(
    ("now", "earlier", "lacks"),
    [
        ("model optim", ["model optim"], ""),
        ("model", ["model optim"], "optim"),
        ("optim model", ["model optim"], "optim"),
        ("ckpt", ["vocabulary ckpt"], ""),
        ("model_2", ["model_1 optim_1"], "optim_#"),
        ("rank1", ["rank0 rank1"], "rank#"),
        ("rank1 rank0", ["rank0 rank1"], ""),
        ("step2/", ["step1/ step1/model"], "step#/model"),
        ("step2/rng_0", ["step1/rng_0 step1/rng_1"], "step#/rng_#"),
        ("step2/a step2/b step3/a", ["step1/a step1/b"], "step#/b"),
        ("step3/model-3", ["step1/model-1 step2/model-2"], ""),
        ("last", ["last best", "last"], ""),
        ("status model", ["status", "model optim status"], "optim"),
        ("status", ["status", "model optim status"], ""),
    ],
)
def test_earlier_saves_say_what_is_still_to_come(now: str, earlier: list[str], lacks: str) -> None:
    known = [pattern_of(save(one)) for one in earlier]
    assert awaited(save(now), known) == lacks
    assert is_repeated(save(now), known) == (not lacks)


def test_nothing_is_known_of_a_new_kind_of_save() -> None:
    known = [pattern_of(save("model optim"))]
    assert (awaited(save("plot"), known), is_repeated(save("model optim plot"), known)) == (
        "",
        False,
    )


@pytest.mark.parametrize("path", ["step1/ckpt", "step2/ckpt"])
def test_a_file_that_an_exception_has_closed_early_is_noticed(path: str) -> None:
    before = {"step1/ckpt": Entry(path="step1/ckpt", blob="b", size_bytes=5000)}
    assert [shrunk([Written(path, 1, size)], before) for size in (2500, 4900)] == [path, ""]


@pytest.mark.parametrize(("pause_s", "needed_s"), [(30, QUIET_S), (1, 0.5), (0.01, 0)])
def test_a_script_that_never_pauses_for_long_is_measured_by_its_own_pauses(
    pause_s: float, needed_s: float
) -> None:
    pauses = Pauses()
    pauses.see(0, 0, 0)
    assert pauses.needed_s(0) == QUIET_S
    for number in range(HABIT):
        pauses.see(40 + number, pause_s, number + 1)
    assert (pauses.needed_s(40 + HABIT), pauses.is_habit) == (needed_s, True)


@pytest.mark.parametrize(
    ("path", "directory"),
    [
        ("out/checkpoint-40/global_step40/mp_rank_00_model_states.pt", "out/checkpoint-40"),
        ("iter_0000100/mp_rank_00/model_optim_rng.pt", "iter_0000100"),
        ("epoch=3-step=40.ckpt/__0_0.distcp", "epoch=3-step=40.ckpt"),
        ("ckpts/100/default/0/data", "ckpts/100"),
        ("data/9/1.png", None),
        ("model_1/checkpoint-40/config.json", "model_1/checkpoint-40"),
        ("outputs/2025-01-02/plot.png", None),
    ],
)
def test_the_checkpoint_directories_of_earlier_versions(path: str, directory: str | None) -> None:
    found = names.checkpoint_of(path)
    assert (found and found.path) == directory
