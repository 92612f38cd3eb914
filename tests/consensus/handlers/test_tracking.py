"""The progress of trackers in the state machine."""

from hypothesis import strategies as st

from distroml.consensus.state import decode_state, encode_state
from distroml.model.commands.tracking import RecordTracking
from distroml.spec.tracking import Progress, RecordRange, Tensorboard, TrackerStatus, Tracking
from tests.builders import Log, submit

TRACKED = submit(tracking=Tracking(tensorboard=Tensorboard(directory="/runs")))


def record(revision, tracker="tensorboard", **fields):
    progress = Progress(revision=revision, **fields)
    return RecordTracking(job_id="job-1", tracker=tracker, progress=progress)


TRACKING_COMMANDS = st.builds(record, st.integers(1, 2))


def test_confirmed_batches_add_up_and_leave_the_age_of_the_job():
    log = Log()
    log.ok(TRACKED)
    for revision, first in enumerate((0, 5, 10), 1):
        log.ok(record(revision, batch=(RecordRange(1, 0, first, first + 5),)))
    log.state = decode_state(encode_state(log.state))
    assert log.job().trackers["tensorboard"].sent == (RecordRange(1, 0, 0, 10),)
    assert log.job().change_index == log.job().submit_index


def test_only_the_next_revision_of_an_unfinished_tracker_counts():
    log = Log()
    log.ok(TRACKED)
    log.ok(record(1))
    for command in (record(1), record(3), record(1, "mlflow")):
        assert log(command).outcome.error == "conflict"
    log.ok(record(2, status=TrackerStatus.FINISHED))
    assert log(record(3)).outcome.error == "conflict"


def test_tracking_is_refused_until_the_upgrade_finishes():
    assert "tracking is not available yet" in Log(level=4)(TRACKED).outcome.detail
