"""Labels and purges in the state machine."""

from __future__ import annotations

from hypothesis import strategies as st

from distroml.consensus.state import decode_state, encode_state
from distroml.model.commands import CancelJob
from distroml.model.commands.housekeeping import (
    ConfirmDeletions,
    DeleteLeftovers,
    LabelJob,
    PurgeJobs,
)
from distroml.model.jobs.selection import Selection
from distroml.spec.labels import LabelChange
from tests.builders import Log, submit

HOUSEKEEPING_COMMANDS = st.one_of(
    st.builds(
        lambda job_id, value: LabelJob(job_id=job_id, change=LabelChange(tags={"best": value})),
        st.sampled_from(["job-1", "nope"]),
        st.sampled_from(["", None]),
    ),
    st.just(PurgeJobs(selection=Selection(tags=(("best", None),)))),
    st.just(DeleteLeftovers(project="default", job_ids=("job-1",))),
    st.builds(
        lambda name, index: ConfirmDeletions(node=name, deleted={"job-1": index}),
        st.sampled_from("ab"),
        st.integers(1, 40),
    ),
)


def with_an_ended_job() -> Log:
    log = Log()
    log.ok(submit())
    log.ok(CancelJob(job_id="job-1", reason="asked"))
    return log


def test_labels_count_towards_the_size_of_a_job_and_leave_its_age() -> None:
    log = with_an_ended_job()
    before = log.job()
    log.ok(LabelJob(job_id="job-1", change=LabelChange(notes="n" * 1000)))
    assert log.job().size_bytes > before.size_bytes + 1000
    assert (log.job().changed_at, log.job().change_index) == (
        before.changed_at,
        before.change_index,
    )


def test_what_a_purge_removed_is_known_after_a_snapshot() -> None:
    log, purge = with_an_ended_job(), PurgeJobs(key="once", selection=Selection())
    assert [(event.type, event.job_id) for event in log.ok(purge).events] == [("removed", "job-1")]
    log.state = decode_state(encode_state(log.state))
    assert log.ok(purge).outcome.job_ids == ("job-1",)
