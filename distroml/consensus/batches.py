"""Submits that follow each other in the log are applied together, with one copy of the state's large tables.

Pure. A state never changes, so each entry copies the table of jobs, that of keys and a bucket of the audit trail. With
thousands of jobs that costs more than all the rest of a submit.

Outcomes, events and the state after a batch are exactly those of ``machine.apply_entry``, however a node cuts the log into
batches. The states *within* a batch are ahead: their jobs, keys, outcomes and audit records are already those of its end.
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
"""Of one batch."""


def batch_size(state: ClusterState, entries: Sequence[Entry], previous_at: float) -> int:
    """How many of the first entries can be applied together.

    Nothing is evicted within a batch, since listeners look for what was removed in the state before. And the entry after
    which nodes compare their states is in none.

    Args:
        previous_at: the timestamp of the entry that led to ``state``.
    """
    room = min(MAX_ENTRIES, MAX_JOBS - len(state.jobs), MAX_RECORDS - state.audit.kept)
    span = span_of(previous_at)
    alike = takewhile(
        lambda one: type(one.command) is SubmitJob and span_of(one.at) == span,
        entries[: max(room, 0)],
    )
    return len(list(alike))


def apply_batch(state: ClusterState, first_index: int, entries: Sequence[Entry]) -> list[Applied]:
    """Apply consecutive entries, no more than ``batch_size`` allows. ``state`` stays as it is."""
    has_keys = any(getattr(one.command, "key", None) is not None for one in entries)
    proposers = {one.proposer for one in entries} & state.proposers.keys()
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
        replace(one, state=replace(one.state, audit=replace(audit, latest=one.state.audit.latest)))
        for one in results
    ]


def _copied(record: ProposerRecord) -> ProposerRecord:
    return replace(record, outcomes=record.outcomes.copy())
