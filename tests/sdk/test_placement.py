"""What each launcher's variables mean."""

from __future__ import annotations

import pytest

from distroml.errors import ConfigError
from distroml.sdk.placement import Placement, placement

SLURM = "SLURM_JOB_ID=77 SLURM_PROCID=1 SLURM_NTASKS=2"


def environ(text: str) -> dict[str, str]:
    return dict(word.split("=") for word in text.split())


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ("HOSTNAME=gpu-worker-3", ("default", 0, 1)),
        (SLURM, ("slurm-77", 1, 2)),
        (f"{SLURM} DISTROML_GROUP=resnet", ("resnet", 1, 2)),
        (f"{SLURM} RANK=5 WORLD_SIZE=8 TORCHELASTIC_RUN_ID=none", ("slurm-77", 5, 8)),
        ("RANK=0 WORLD_SIZE=2 TORCHELASTIC_RUN_ID=a/b", ("torchrun-a-b", 0, 2)),
        ("JOB_COMPLETION_INDEX=3 WORLD_SIZE=4 HOSTNAME=train-2-3", ("k8s-train-2", 3, 4)),
        ("KUBERNETES_SERVICE_HOST=k RANK=1 WORLD_SIZE=2 HOSTNAME=t-worker-0", ("k8s-t", 1, 2)),
    ],
)
def test_variables_are_defaults(variables: str, expected: tuple[str, int, int]) -> None:
    assert placement(environ(variables)) == Placement(*expected)
    assert placement(environ(variables), "own", 0, 3) == Placement("own", 0, 3)


@pytest.mark.parametrize(
    ("variables", "field"),
    [
        ("JOB_COMPLETION_INDEX=0", "world_size"),
        ("WORLD_SIZE=0", "world_size"),
        ("WORLD_SIZE=2", "rank"),
        ("WORLD_SIZE=2 RANK=2", "rank"),
        ("RANK=first", "RANK"),
        ("DISTROML_GROUP=../up", "group"),
    ],
)
def test_nothing_is_guessed(variables: str, field: str) -> None:
    with pytest.raises(ConfigError) as caught:
        placement(environ(variables))
    assert caught.value.field == field
