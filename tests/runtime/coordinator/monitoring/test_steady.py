"""The leader takes fewer turns only while no deadline can be near."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from distroml.runtime.coordinator.monitoring.failure_detector import Health
from distroml.runtime.coordinator.monitoring.steady import MOVING_S, SETTLED_S, is_steady
from tests.runtime.coordinator.scenes import Scene


def steady(scene: Scene, after_s: float = 0.1) -> bool:
    scene.turn(after_s)
    assert scene.facts is not None
    return is_steady(scene.log.state.active_jobs(), scene.facts)


def settled() -> Scene:
    scene = Scene("a", "b", slots=1).running("a", "b")
    assert not steady(scene), "it has just started"
    scene.train(step=20)
    assert steady(scene, SETTLED_S)
    return scene


@pytest.mark.parametrize(
    "happen",
    [
        lambda scene: scene.dies(1),
        lambda scene: scene.passes(MOVING_S),
    ],
    ids=["a worker dies", "the steps stand still"],
)
def test_events_that_may_need_a_decision_end_the_steady_state(
    happen: Callable[[Scene], object],
) -> None:
    scene = settled()
    happen(scene)
    assert not steady(scene)


def test_queued_job_does_not_end_the_steady_state() -> None:
    scene = settled()
    scene.submitted("job-2")
    assert steady(scene)


def test_suspect_node_ends_the_steady_state() -> None:
    facts = settled().facts
    assert facts is not None
    nodes = facts.nodes | {"b": replace(facts.nodes["b"], health=Health.SUSPECT)}
    assert not is_steady([], replace(facts, nodes=nodes))
