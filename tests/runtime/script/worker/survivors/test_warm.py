"""A loop recovers warm only if every rank can, and if a restart would do no better."""

from types import SimpleNamespace

import pytest

from distroml.model.layout.obstacles import Obstacle
from distroml.runtime.script.worker.processes.addresses import LastStart, Offer
from distroml.runtime.script.worker.processes.program import Launch
from distroml.runtime.script.worker.progress.tracker import Saves
from distroml.runtime.script.worker.survivors.warm import WarmRecovery, objection_of, why_restart


def offer(last_start=None, **fields):
    return Offer("", "", Saves(), False, last_start or LastStart(), **{"is_warm": True} | fields)


@pytest.mark.parametrize(
    ("other", "reason"),
    [
        (offer(), ""),
        (offer(LastStart(error="OSError", has_raised=True)), ""),
        (offer(is_warm=False), "rank 1 has no warm process"),
        (offer(objection=Obstacle("its save is newer")), "its save is newer"),
        (offer(LastStart(is_again=True)), "the script has failed with the same error again"),
    ],
)
def test_one_rank_can_make_all_restart(other, reason):
    assert str(why_restart([offer(), other, offer()]) or "") == reason


@pytest.mark.parametrize(
    ("facts", "objects"),
    [
        ({}, False),
        ({"has_saved_since_snapshot": True}, False),
        ({"prefers_save": True}, False),
        ({"prefers_save": True, "has_saved_since_snapshot": True}, True),
        ({"risk": "a variable cannot be copied"}, True),
    ],
)
def test_a_script_objects_if_its_own_save_may_be_newer_than_the_snapshot(facts, objects):
    usual = {
        "snapshot_interval": 1,
        "risk": None,
        "prefers_save": False,
        "has_saved_since_snapshot": False,
    }
    assert bool(objection_of(SimpleNamespace(**usual | facts))) == objects


@pytest.mark.parametrize("ranks", [2, 4])
def test_a_held_script_cannot_stay_with_another_number_of_ranks(ranks):
    def launch_of(size):
        return Launch(["python"], {"WORLD_SIZE": str(size)}, None)

    program = SimpleNamespace(
        launch=launch_of(4), can_stay=True, exit_code=lambda: None, order=lambda order: None
    )
    standby = SimpleNamespace(rehearsal=SimpleNamespace(program=None))
    manager = SimpleNamespace(
        program=program, standby=standby, launch_of=launch_of, await_shutdown=bool
    )
    warm = WarmRecovery(manager, None, None)
    assert warm.hold(is_planned=True)
    assert warm.offer(ranks) == (ranks == 4, None)
