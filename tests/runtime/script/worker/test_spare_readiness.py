"""A planned move waits for a spare as long as that can still get a recording to rehearse."""

import threading
from unittest.mock import MagicMock

import pytest

from distroml.model.layout.script_facts import Handover, Readiness
from distroml.runtime.script.worker.processes.program import Launch, Recording
from distroml.runtime.script.worker.processes.standby.rehearsal import RehearsalSlot
from distroml.runtime.script.worker.spares import spare, turn
from distroml.runtime.script.worker.spares.handover import Notes, checksum_of

ORDERED, NEWER = Recording(b"ordered", {}), Recording(b"newer", {})


@pytest.mark.parametrize(
    ("fetched", "readiness"), [(NEWER, Readiness.REHEARSING), (ORDERED, Readiness.COLD)]
)
def test_notes_that_are_newer_than_the_order_do_not_make_a_spare_give_up(
    fetched, readiness, tmp_path, monkeypatch
):
    """The launch declines rehearsals, so a spare that has the ordered recording has nothing to wait for."""
    (tmp_path / "workers/0").mkdir(parents=True)
    context = MagicMock(**{"plan.run_dir": tmp_path, "plan.worker": 0, "orders.has_join": False})
    context.plan.spec.in_place, context.manager.standby.fact = False, None
    context.manager.standby.new_rehearsal.return_value = RehearsalSlot(tmp_path)
    context.orders.rehearse.later = ()
    context.manager.launch_of.return_value = Launch(["python", "train.py"], {}, tmp_path)
    context.orders.rehearse.handover = Handover(server="", recording=checksum_of(ORDERED))

    def finish_download_and_then_join(_):
        context.orders.has_join = context.alarm.wait.call_count > 1
        for thread in threading.enumerate():
            if thread.name == "spare":
                thread.join(30)

    context.alarm.wait.side_effect = finish_download_and_then_join
    monkeypatch.setattr(spare, "replace", lambda join, **_: join)
    monkeypatch.setattr(turn, "fetch_notes", lambda *_: Notes(b"", None, fetched))
    monkeypatch.setattr(turn.transfer, "fetch", lambda *_: None)
    spare.Spare(context).wait()
    assert context.link.progress.call_args.args[0].spare.readiness is readiness
