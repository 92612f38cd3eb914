"""A node's live copy of ``ClusterState``, which Raft updates and all other components read.

The replica passes each committed entry to the pure state machine, stores the new state, and notifies listeners.
Listeners run synchronously in the event loop, so they must only record the change and wake tasks. Their exceptions are
logged and ignored.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial

from distroml.common.pacing import paced
from distroml.consensus import batches, machine
from distroml.consensus.raft.types import UnreadableEntry
from distroml.consensus.state import ClusterState, decode_state, encode_state
from distroml.errors import UNDECODABLE
from distroml.model import Event, Job
from distroml.model.commands import Entry, Outcome, SubmitJob, decode_entry

MAX_EVENTS_PER_JOB = 256
"""Recent events kept per job so that a stream that reconnects misses none."""
MAX_EVENTS = 100_000
"""The total number of recent events retained. The least recently changed jobs lose theirs first."""
MAX_REPLAY_WORK = 15_000_000
"""The replay cost that triggers a Raft snapshot; about 1.5 seconds of restart time.

Each job change costs the size of the job table, which it copies or searches. Submissions do not count, because they are
applied in batches.
"""
MAX_RECORDS_AT_ONCE = 256
"""The most jobs, leftovers, keys and nodes for which a Raft snapshot is encoded in the event loop."""

_log = logging.getLogger(__name__)

Listener = Callable[[Entry | None, Outcome, tuple[Event, ...]], None]


class Replica:
    """The ``raft.types.StateMachine`` that holds this node's ``ClusterState`` and recent events."""

    def __init__(self) -> None:
        self.state = ClusterState()
        self._listeners: list[Listener] = []
        self._syncs: list[Callable[[], None]] = []
        self._events: dict[str, list[Event]] = {}
        """Recent events by job, with the most recently changed job last."""
        self._events_kept = 0
        self._applied_at = 0.0
        """The timestamp of the last entry."""
        self._replay_work = 0
        self._coming: dict[int, Entry] = {}
        self._batch: dict[int, machine.Applied] = {}
        """The precomputed results of the current batch that listeners have yet to receive, by index."""

    def listen(self, listener: Listener) -> None:
        """Register ``listener(entry, outcome, events)`` to be called after each applied entry.

        If ``entry`` is None, a Raft snapshot replaced the state and anything may have changed. After a submission, the
        state may already contain later jobs of the same batch (see ``batches``).
        """
        self._listeners.append(listener)

    def before_snapshot(self, sync: Callable[[], None]) -> None:
        """Register ``sync`` to be called when a Raft snapshot is taken or installed.

        This is the last chance to persist the effects of earlier entries, which no restart replays.
        """
        self._syncs.append(sync)

    def announce(self, entries: Sequence[tuple[int, bytes]]) -> None:
        """Decode the entries that Raft is about to apply, so that submissions can be batched."""
        self._coming = {}
        with contextlib.suppress(*UNDECODABLE):  # ``apply`` reports it when its turn comes
            for index, data in entries:
                self._coming[index] = decode_entry(data)

    @property
    def is_within_batch(self) -> bool:
        return bool(self._batch)

    def apply(self, index: int, data: bytes) -> None:
        """Apply one committed entry and notify the listeners. Invalid commands yield an error outcome.

        Raises:
            UnreadableEntry: this version cannot decode the entry; the state is unchanged. Leaders
                append only what they can decode, so a newer version wrote it. Skipping an entry
                that others apply would make this replica diverge permanently.
        """
        if index <= self.state.index:
            return  # Raft may hand an entry again after a restart from a snapshot
        try:
            entry = self._coming.pop(index, None) or decode_entry(data)
        except UNDECODABLE as error:
            raise UnreadableEntry(index, str(error)) from error
        if not self._batch and index + 1 in self._coming and type(entry.command) is SubmitJob:
            self._begin_batch(index, entry)
        applied = self._batch.pop(index, None) or machine.apply_entry(self.state, index, entry)
        if applied.state.jobs is not self.state.jobs and type(entry.command) is not SubmitJob:
            self._replay_work += len(applied.state.jobs)
        self.state, self._applied_at = applied.state, entry.at
        self._keep(applied.events)
        self._notify(entry, applied.outcome, applied.events)

    @property
    def wants_snapshot(self) -> bool:
        return self._replay_work >= MAX_REPLAY_WORK

    def snapshot(self) -> bytes:
        """Serialize the state for a Raft snapshot."""
        return encode_state(self._state_for_snapshot())

    def snapshot_later(self) -> Callable[[], bytes] | None:
        state = self.state
        records = len(state.jobs) + len(state.leftovers) + len(state.keys) + len(state.nodes)
        if records <= MAX_RECORDS_AT_ONCE:
            return None
        return partial(encode_state, self._state_for_snapshot(), paced)

    def restore(self, index: int, blob: bytes) -> None:
        """Replace the state with that of a Raft snapshot, if the snapshot is newer.

        Raises:
            ValueError: the blob is not a state that this version reads.
        """
        state = decode_state(blob)
        if state.index > self.state.index or index > self.state.index:
            known, self.state, self._replay_work = self.state.jobs, state, 0
            for job_id in list(self._events):
                if _changed_at(known, job_id) != _changed_at(state.jobs, job_id):
                    # The job was changed by an entry that this node never saw, so events are missing.
                    self._drop_events(job_id)
            self._notify(None, Outcome(index), ())
            self._sync()

    def recent_events(self, job_id: str) -> Iterable[Event]:
        """Return a job's most recent events in order, at most ``MAX_EVENTS_PER_JOB``."""
        return tuple(self._events.get(job_id, ()))

    def _begin_batch(self, index: int, first: Entry) -> None:
        entries = [first]
        while len(entries) < batches.MAX_ENTRIES and (
            following := self._coming.get(index + len(entries))
        ):
            entries.append(following)
        try:
            size = batches.batch_size(self.state, entries, self._applied_at)
            results = batches.apply_batch(self.state, index, entries[:size]) if size > 1 else []
        except Exception:
            # Apply the entries one by one. Only the entry that raises may become a no-op, or nodes that batch
            # differently would diverge.
            self._coming, results = {}, []
        self._batch = dict(enumerate(results, index))

    def _state_for_snapshot(self) -> ClusterState:
        self._replay_work = 0
        self._sync()
        return self.state

    def _sync(self) -> None:
        for sync in self._syncs:
            sync()

    def _keep(self, events: tuple[Event, ...]) -> None:
        for event in events:
            if event.job_id is None:
                continue
            if event.type == "removed":
                self._drop_events(event.job_id)
                continue
            recent = self._events.pop(event.job_id, None) or []
            self._events_kept += len(recent) < MAX_EVENTS_PER_JOB
            recent.append(event)
            del recent[:-MAX_EVENTS_PER_JOB]  # a deque would take 760 bytes for a job's first event
            self._events[event.job_id] = recent
        while self._events_kept > MAX_EVENTS:
            self._drop_events(next(iter(self._events)))

    def _drop_events(self, job_id: str) -> None:
        self._events_kept -= len(self._events.pop(job_id, ()))

    def _notify(self, entry: Entry | None, outcome: Outcome, events: tuple[Event, ...]) -> None:
        for listener in self._listeners:
            try:
                listener(entry, outcome, events)
            except Exception:  # a listener's defect must not stop the log (S10 in ``hardening``)
                _log.exception("a listener of applied entries failed")


def _changed_at(jobs: Mapping[str, Job], job_id: str) -> int | None:
    job = jobs.get(job_id)
    return job.change_index if job else None
