"""Applies consecutive job submissions as a batch, copying the large state tables only once.

States are immutable, so a single entry copies the job table, the key table and a bucket of the audit trail. With
thousands of jobs, that dominates the cost of a submission.

Outcomes, events and the final state are exactly those of ``machine.apply_entry``, however a node splits the log into
batches. The intermediate states, though, already contain the jobs, keys, outcomes and audit trail records of the whole
batch. All functions are pure.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import takewhile
from typing import Final

from msgspec.structs import replace

from distroml.consensus import machine
from distroml.consensus.audit import MAX_RECORDS
from distroml.consensus.divergence import span_of
from distroml.consensus.machine import Applied
from distroml.consensus.state import MAX_JOBS, ClusterState, ProposerRecord
from distroml.model.commands import Entry, SubmitJob

MAX_ENTRIES: Final = 256
"""The maximum number of entries in a batch."""


def batch_size(state: ClusterState, entries: Sequence[Entry], previous_at: float) -> int:
    """Return how many leading entries can be applied as one batch.

    A batch never causes an eviction, because listeners look up removed items in the previous state. It also excludes
    any entry after which nodes compare their states. ``previous_at`` is the timestamp of the entry that produced
    ``state``.
    """
    room = min(MAX_ENTRIES, MAX_JOBS - len(state.jobs), MAX_RECORDS - state.audit.kept)
    span = span_of(previous_at)
    batchable = takewhile(
        lambda entry: type(entry.command) is SubmitJob and span_of(entry.at) == span,
        entries[: max(room, 0)],
    )
    return len(list(batchable))


def apply_batch(state: ClusterState, first_index: int, entries: Sequence[Entry]) -> list[Applied]:
    """Apply consecutive entries, at most ``batch_size`` of them, without modifying ``state``."""
    has_keys = any(getattr(entry.command, "key", None) is not None for entry in entries)
    proposers = {entry.proposer for entry in entries} & state.proposers.keys()
    draft = replace(
        state,
        jobs=state.jobs.copy(),
        keys=state.keys.copy() if has_keys else state.keys,
        proposers=state.proposers | {name: _copied(state.proposers[name]) for name in proposers},
        audit=replace(state.audit, scopes={}, kept=0),
    )
    results = []
    for index, entry in enumerate(entries, first_index):
        results.append(machine.apply_entry(draft, index, entry, in_place=True))
        draft = results[-1].state
    audit = state.audit.followed_by(draft.audit)
    return [
        replace(
            result,
            state=replace(result.state, audit=replace(audit, latest=result.state.audit.latest)),
        )
        for result in results
    ]


def _copied(record: ProposerRecord) -> ProposerRecord:
    return replace(record, outcomes=record.outcomes.copy())
