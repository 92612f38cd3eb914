"""Under ``distroml-run``, a silent host is given up only if the job can go on without it."""

import pytest
from msgspec.structs import replace

from distroml.runtime.coordinator.monitoring.facts import RestartPolicy
from distroml.spec import Resources
from tests.runtime.coordinator.scenes import Scene, names

SILENT = "silent for 15.0 s"


def pair(hosts="ab", fewest=2, policy=RestartPolicy.EXTERNAL, **fields):
    scene = Scene(*hosts, slots=1)
    scene.settings = replace(scene.settings, whole_nodes=True, script_restarts=policy)
    resources = Resources(workers=2, min_workers=fewest, nodes=2)
    return scene.running("a", "b", script="train.py", resources=resources, **fields)


def restarts(scene):
    return any("FailGeneration" in names(scene.step(20)) for _ in range(3))


@pytest.mark.parametrize(
    ("options", "reason", "expected"),
    [
        ({}, SILENT, False),
        ({"hosts": "abc"}, SILENT, True),
        ({"fewest": 1}, SILENT, True),
        ({"hosts": "abc", "policy": RestartPolicy.COUNTED, "max_restarts": 0}, SILENT, False),
        ({}, "connection closed and silent for 0.6 s", True),
    ],
    ids=["no gain", "spare", "smaller world", "no restart left", "certainly dead"],
)
def test_the_ranks_restart_only_if_that_gains_something(options, reason, expected):
    scene = pair(**options)
    scene.lose("b", reason)
    assert restarts(scene) is expected
    assert not scene.job().terminal


def test_the_wait_ends_when_a_rank_fails():
    scene = pair()
    scene.lose("b", SILENT)
    assert not restarts(scene)
    scene.dies(0, exit_code=1)
    assert restarts(scene)
