"""The command and the nodes that a drill's options lead to."""

from __future__ import annotations

from typing import Any

import pytest

from distroml.errors import InvalidRequest
from distroml.local_cluster.drill.plan import Plan, Request, plan


def planned(script: str = "python train.py", host: str = "", **options: Any) -> Plan:
    usual = {"steps": 10, "time_limit_s": 60, "request_timeout_s": 30}
    document = {"script": script} | options.pop("document", {})
    return plan(Request(document=document, **usual | options), list(host), {})


@pytest.mark.parametrize(
    ("launcher", "workers"),
    [("python", 2), ("accelerate launch", 2), ("torchrun --nproc-per-node 3", 3)],
)
def test_there_are_two_ranks_unless_a_launcher_has_a_number(launcher: str, workers: int) -> None:
    document = planned(f"{launcher} train.py").document
    assert (document["script"], document["resources"]["workers"]) == ("python train.py", workers)


@pytest.mark.parametrize(
    ("typed", "options", "command"),
    [
        ("distroml-run --nproc-per-node 2 --in-place train.py --lr 1", {}, None),
        ("distroml-run --nproc-per-node 2 --max-restarts 0 --on-restart=--resume -m pkg", {}, None),
        ("distroml-run --nproc-per-node 1 --in-place --state-dir s --hang-limit 9m t.py", {}, None),
        ("A=b distroml-run --nproc-per-node 4 --no-standby --no-python ./run.sh", {}, None),
        ("torchrun --nproc_per_node=3 t.py", {}, "distroml-run --nproc-per-node 3 --in-place t.py"),
        (
            "PET_NPROC_PER_NODE=3 torchrun t.py",
            {},
            "distroml-run --nproc-per-node 3 --in-place t.py",
        ),
        ("torchrun t.py", {}, "distroml-run --nproc-per-node 2 --in-place t.py"),
        ("torchrun t.py", {"in_place": False}, "distroml-run --nproc-per-node 2 t.py"),
        ("distroml-run t.py", {}, "distroml-run --nproc-per-node 1 t.py"),
        (
            "torchrun --nnodes 2 --nproc-per-node 2 --rdzv-endpoint a:1 --rdzv-id real t.py",
            {},
            "distroml-run --nproc-per-node 4 --in-place t.py",
        ),
        ("python t.py", {"host": "ab"}, "distroml-run --nproc-per-node 2 --in-place t.py"),
        (
            "python -O t.py",
            {"in_place": False, "document": {"env": {"TOKEN": "secret"}}},
            'ACCELERATE_USE_CPU=true TOKEN="$TOKEN" distroml-run --nproc-per-node 2 --no-python python -O t.py',
        ),
        (
            "python t.py",
            {"lose_node": True, "variables": {"DISTROML_SNAPSHOT_EVERY": "1"}},
            "distroml submit --workers 2 --in-place --env DISTROML_SNAPSHOT_EVERY=1 -- python t.py",
        ),
    ],
)
def test_the_command_is_the_users_own(
    typed: str, options: dict[str, Any], command: str | None
) -> None:
    assert planned(typed, **options).command == (command or typed)


@pytest.mark.parametrize(
    "options", [{"in_place": False}, {"document": {"resources": {"workers": 3}}}]
)
def test_an_option_cannot_contradict_the_command(options: dict[str, Any]) -> None:
    with pytest.raises(InvalidRequest, match="leave one"):
        planned("distroml-run --nproc-per-node 2 --in-place train.py", **options)


def test_each_node_has_gpus_of_its_own_if_there_are_enough() -> None:
    assert planned(host="abc").gpus == [["a", "b"]]
    assert planned(host="abc", lose_node=True).gpus == [["a"], ["b"], ["c"]]
    assert planned(host="abc", gpus=False).gpus == [()]
    assert planned("torchrun train.py", host="abc").gpus is None
    scarce = planned(host="a")
    assert scarce.document["resources"]["gpus_per_worker"] == 0
    assert "runs on CPUs" in scarce.notes[0]


@pytest.mark.parametrize(
    ("name", "value"),
    [("steps", 2), ("kill_step", 1), ("kill_step", 10), ("kill_rank", 2), ("gpus", True)],
)
def test_an_impossible_option_is_named(name: str, value: Any) -> None:
    with pytest.raises(InvalidRequest, match=f"^--{name.replace('_', '-')}"):
        planned(**{name: value})
