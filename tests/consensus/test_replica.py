"""The live state of a node: every entry once, listeners told whatever they do, memory bounded."""

from __future__ import annotations

from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from distroml.common import pacing
from distroml.consensus import replica as module
from distroml.consensus.raft.types import UnreadableEntry
from distroml.consensus.replica import Replica
from distroml.consensus.state import ClusterState, decode_state, digest_state, encode_state
from distroml.model import Event, levels
from distroml.model import commands as c
from distroml.model.commands import Entry, Outcome, decode_entry, encode_entry
from distroml.spec import convert_spec
from tests.builders import node, submit

Told = list[tuple[Entry | None, Outcome, tuple[Event, ...]]]


class Log:
    """A replica and what its listener was told."""

    def __init__(self) -> None:
        self.replica = Replica()
        self.told: Told = []
        self.replica.listen(lambda *told: self.told.append(told))
        self.index = 0

    def __call__(self, command: c.AnyCommand) -> None:
        self.index += 1
        self.replica.apply(self.index, self.entry(command))

    def entry(self, command: c.AnyCommand) -> bytes:
        return encode_entry(Entry("a", 1, self.index, self.index, float(self.index), command))

    def events(self, job_id: str) -> list[str]:
        return [str(e.data.get("status", e.type)) for e in self.replica.recent_events(job_id)]


@pytest.mark.parametrize(("jobs", "changes"), [(10, 10), (50, 2)])
def test_the_more_jobs_there_are_the_fewer_changes_ask_for_a_snapshot(monkeypatch, jobs, changes):
    monkeypatch.setattr(module, "MAX_REPLAY_WORK", 100)
    log = Log()
    for number in range(jobs):
        log(submit(f"job-{number}"))
        log(c.CancelJob(job_id="nobody", reason="changes no job"))
    for number in range(changes):
        assert not log.replica.wants_snapshot
        log(c.CancelJob(job_id=f"job-{number}", reason="r"))
    assert log.replica.wants_snapshot
    log.replica.snapshot()
    assert not log.replica.wants_snapshot


def test_a_large_state_is_encoded_later_as_it_was_and_with_pauses(monkeypatch):
    log, synced, pauses = Log(), [], []
    log.replica.before_snapshot(lambda: synced.append(log.index))
    monkeypatch.setattr(pacing, "time", SimpleNamespace(sleep=pauses.append))
    assert (log.replica.snapshot_later(), synced) == (None, [])
    for number in range(2 * pacing.ITEMS_PER_SLICE + 1):
        log(submit(f"job-{number}"))
    state, encode = log.replica.state, log.replica.snapshot_later()
    log(c.CancelJob(job_id="job-0", reason="r"))
    assert (synced, pauses) == ([state.index], [])
    assert encode() == encode_state(state)
    assert len(pauses) >= 2


@pytest.mark.parametrize("level", range(levels.FIRST, levels.NEWEST + 1))
def test_record_by_record_gives_the_same_bytes_state_and_digest(level):
    log = Log()
    log(submit("x"))
    job = log.replica.state.jobs["x"]
    for count in (0, 15, 16):
        jobs = {f"job-{number}": job for number in range(count)}
        state = replace(log.replica.state, level=level, jobs=jobs)
        encoded = encode_state(state)
        assert encode_state(state, iter) == encoded
        assert decode_state(encoded, iter) == decode_state(encoded)
        assert digest_state(state, pacing.paced) == digest_state(decode_state(encoded))


@pytest.mark.parametrize("count", [2**16 - 1, 2**16])
def test_incremental_encoding_of_large_maps_is_identical(count):
    state = ClusterState(level=levels.NEWEST, refused=dict.fromkeys(map(str, range(count)), 1))
    assert encode_state(state, iter) == encode_state(state)


def test_listeners_hear_of_each_entry_with_its_outcome_and_events() -> None:
    log = Log()
    log(submit("x"))
    log(c.CancelJob(job_id="nobody", reason="r"))
    (first, ok, events), (second, refused, none) = log.told
    assert first is not None
    assert second is not None
    assert (ok.index, ok.error, ok.job_id) == (1, "", "x")
    assert [event.type for event in events] == ["state"]
    assert (refused.index, refused.error, none) == (2, "not-found", ())
    assert log.replica.state.index == 2


def test_an_entry_that_is_handed_over_again_after_a_restart_is_applied_once() -> None:
    log = Log()
    log(submit("x"))
    before = log.replica.state
    log.replica.apply(1, log.entry(submit("y")))
    assert log.replica.state is before
    assert len(log.told) == 1


NEWER = encode_entry(Entry("a", 1, 2, 2, 2.0, submit("y"))).replace(b"SubmitJob", b"ShapeJobs")


@pytest.mark.parametrize("data", [b"", b"\xc1", b"\x91" * 100_000, b"\x00" * 64, NEWER])
def test_an_entry_that_cannot_be_read_is_not_passed_over(data: bytes) -> None:
    log = Log()
    log(submit("x"))
    before, told = log.replica.state, len(log.told)
    with pytest.raises(UnreadableEntry, match=r"entry 2 .* newer version .* upgrade this node"):
        log.replica.apply(2, data)
    assert log.replica.state is before
    assert len(log.told) == told


def test_a_listener_that_fails_stops_neither_the_log_nor_the_others() -> None:
    log = Log()
    heard: list[int] = []

    def fails(*_: object) -> None:
        raise RuntimeError("defect")

    log.replica.listen(fails)
    log.replica.listen(lambda entry, outcome, events: heard.append(outcome.index))
    log(submit("x"))
    log(submit("y"))
    assert heard == [1, 2]
    assert set(log.replica.state.jobs) == {"x", "y"}


def test_a_snapshot_gives_the_same_state_elsewhere_and_is_told() -> None:
    log, other = Log(), Log()
    for command in (node("a"), submit("x"), submit("y")):
        log(command)
    other.replica.restore(3, log.replica.snapshot())
    assert other.replica.state == log.replica.state
    assert other.replica.snapshot() == log.replica.snapshot()
    assert other.told == [(None, Outcome(3), ())]


def test_an_older_snapshot_changes_nothing() -> None:
    log = Log()
    log(submit("x"))
    old = log.replica.snapshot()
    log(submit("y"))
    log.replica.restore(1, old)
    assert set(log.replica.state.jobs) == {"x", "y"}


@pytest.mark.parametrize("blob", [b"", b"\xc0", b"\x82\xa6format\x7f\xa5state\x80"])
def test_a_snapshot_that_cannot_be_read_changes_nothing(blob: bytes) -> None:
    log = Log()
    log(submit("x"))
    before = log.replica.state
    with pytest.raises(ValueError, match="snapshot"):
        log.replica.restore(9, blob)
    assert log.replica.state is before


class TestRecentEvents:
    def test_events_are_kept_in_order_per_job_up_to_a_limit(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(module, "MAX_EVENTS_PER_JOB", 2)
        log = Log()
        log(submit("x"))
        log(submit("y"))
        log(c.CancelJob(job_id="x", reason="r"))
        assert log.events("x") == ["QUEUED", "CANCELLED"]
        assert log.events("y") == ["QUEUED"]
        assert log.events("nobody") == []

    def test_events_are_removed_with_their_job(self) -> None:
        log = Log()
        log(submit("x"))
        log(c.CancelJob(job_id="x", reason="r"))
        log(c.RemoveJob(job_id="x"))
        assert log.events("x") == []

    def test_events_are_dropped_if_a_snapshot_skipped_the_jobs_removal(self) -> None:
        log, behind = Log(), Log()
        behind(submit("x"))
        for command in (
            submit("x"),
            c.CancelJob(job_id="x", reason="r"),
            c.RemoveJob(job_id="x"),
        ):
            log(command)
        behind.replica.restore(3, log.replica.snapshot())
        assert behind.events("x") == []

    def test_events_of_a_job_are_dropped_if_a_snapshot_skipped_some(self) -> None:
        log, behind = Log(), Log()
        for command in (submit("x"), submit("y")):
            log(command)
            behind(command)
        log(c.CancelJob(job_id="x", reason="r"))
        behind.replica.restore(3, log.replica.snapshot())
        assert behind.events("x") == []
        assert behind.events("y") == ["QUEUED"]

    def test_all_jobs_together_are_bounded_and_the_quietest_ones_lose_first(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(module, "MAX_EVENTS", 4)
        log = Log()
        for job_id in ("quiet", "busy", "new"):
            log(submit(job_id))
        log(c.CancelJob(job_id="busy", reason="r"))
        assert log.events("quiet") == ["QUEUED"]
        log(submit("newest"))
        assert log.events("quiet") == []
        assert log.events("busy") == ["QUEUED", "CANCELLED"]
        log(c.RemoveJob(job_id="busy"))
        log(submit("another"))
        assert [log.events(job) for job in ("new", "newest", "another")] == [["QUEUED"]] * 3


@pytest.mark.parametrize(
    "document",
    [{}, {"seed": 3, "resources": {"workers": 2}}, {"script": "true", "tags": {"a": "b"}}],
    ids=str,
)
def test_the_defaults_that_an_entry_leaves_out_come_back_to_the_byte(document: dict) -> None:
    """A default of 0 for a float would be 0.0 only on nodes that have read the job from a snapshot."""
    entry = Entry("a", 1, 1, 1, 1.0, replace(submit("x"), spec=convert_spec(document)))
    whole, short = msgspec.msgpack.encode(entry), encode_entry(entry)
    assert len(short) < len(whole) / 2
    assert len({msgspec.msgpack.encode(decode_entry(one)) for one in (whole, short)}) == 1
