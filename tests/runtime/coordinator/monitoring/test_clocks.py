"""How long a recovery took is measured, whatever the clocks of the hosts show and whoever sets them."""

from __future__ import annotations

import pytest

from distroml.runtime.coordinator.monitoring.facts import Now
from distroml.runtime.coordinator.monitoring.failure_detector import DetectorSettings, Listening
from distroml.runtime.coordinator.monitoring.log_clock import HOLD_MOST_S, LogClock, is_measured
from distroml.runtime.coordinator.monitoring.node_clocks import zero_of
from distroml.runtime.coordinator.monitoring.observations import Observations
from tests.builders import Log, node
from tests.runtime.coordinator.monitoring.test_observations import report
from tests.runtime.coordinator.scenes import Scene, failure, names

HOUR_S = 3600.0


class Host:
    """Its two clocks."""

    def __init__(self) -> None:
        self.wall_s = 5000.0
        self.monotonic_s = 10.0
        self.clock = LogClock(lambda: self.wall_s, lambda: self.monotonic_s)

    def passes(self, seconds: float) -> None:
        self.wall_s += seconds
        self.monotonic_s += seconds


def test_a_clock_that_is_set_is_followed_unless_something_is_measured() -> None:
    host = Host()
    host.clock.hold(True)
    host.passes(2.0)
    host.wall_s -= HOUR_S
    assert host.clock.now() == 5002.0
    host.clock.hold(True)
    host.clock.hold(False)
    assert host.clock.now() == 5002.0 - HOUR_S
    host.clock.hold(True)
    host.wall_s += HOUR_S
    host.passes(HOLD_MOST_S + 1)
    assert host.clock.now() == host.wall_s, "not for ever"


def test_a_recovery_is_measured_until_its_first_step() -> None:
    scene = Scene("a", "b").running("a", "b")
    assert not is_measured(scene.job())
    scene.dies(1)
    scene.step()
    assert is_measured(scene.job())


def test_the_quickest_report_says_what_a_clock_shows() -> None:
    zero_s = zero_of(None, heard_s=100.5, told_at=40.0)
    assert zero_s == 60.5
    assert zero_of(zero_s, heard_s=101.0, told_at=40.9) == pytest.approx(60.1)
    assert zero_of(60.1, heard_s=104.0, told_at=41.0) == 60.1, "it was slow"
    assert zero_of(60.1, heard_s=105.0, told_at=15.0) == 90.0, "the clock was set"


def test_clocks_that_agree_are_left_alone() -> None:
    seen = Observations(name="a", monotonic=lambda: 100.0)
    for name, at in (("b", 5000.0 - HOUR_S), ("c", 4999.9)):
        seen.take(report(name, 1, 1, at))
    now = Now(wall_s=5000.0, monotonic_s=100.0)
    log = Log()
    for name in "cab":
        log.ok(node(name))
    listening = Listening(own_node="a", leader_since_s=0.0)
    facts = seen.facts(log.state.nodes, now, listening, DetectorSettings())
    assert [one.behind_s for one in facts.values()] == [0.0, HOUR_S, 0.0]


@pytest.mark.parametrize("behind_s", [HOUR_S, -HOUR_S])
def test_a_worker_ends_when_the_leader_says_on_whatever_clock_it_did(behind_s: float) -> None:
    scene = Scene("a", "b").running("a", "b")
    scene.behind_s["b"] = behind_s
    scene.dies(1, ended_at=scene.wall_s - behind_s)
    died_at = scene.wall_s
    assert failure(scene, after_s=0.5).observed_at == pytest.approx(died_at)


def test_a_loss_counts_from_when_it_was_felt() -> None:
    scene = Scene("a", "b").running("a", "b")
    scene.heard_at["b"] = scene.wall_s
    scene.lose("b", "silent for 3.1 s")
    for step in range(11, 19):  # its agent is silent, its worker trains
        scene.change(0, step=step)
        assert "FailGeneration" not in names(scene.step(after_s=1.0))
    stopped_at = scene.wall_s
    while not (decisions := scene.turn(after_s=0.5)):
        assert scene.wall_s < stopped_at + 10.0, "it never fails"
    assert decisions[0].action.observed_at == pytest.approx(stopped_at)  # type: ignore[union-attr]
