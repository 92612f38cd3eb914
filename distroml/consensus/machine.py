"""The replicated state machine: the pure function ``apply_entry(state, index, entry)``.

Every node runs it on every committed entry, in order. An invalid command never raises: it yields the same error
``Outcome`` on every node and leaves the jobs unchanged. The effect of each command is defined in ``handlers``; this
module ensures that it takes effect only once.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from distroml.consensus.accounting.shares import keys_to_forget
from distroml.consensus.handlers import (
    accounts,
    anomalies,
    backups,
    chains,
    checkpoints,
    cluster,
    datasets,
    folders,
    generations,
    gpu_health,
    gpus,
    host_failures,
    housekeeping,
    images,
    inspection,
    jobs,
    loose_files,
    nodes,
    pausing,
    pools,
    priority,
    projects,
    saved_views,
    tracking,
    webhooks,
    worker_groups,
)
from distroml.consensus.handlers.auditing import audited
from distroml.consensus.handlers.change import Context, Handlers, Refused
from distroml.consensus.state import (
    MAX_KEYS,
    MAX_OUTSTANDING,
    ClusterState,
    KeyRecord,
    ProposerRecord,
)
from distroml.model import Event, levels
from distroml.model import commands as c
from distroml.model.commands import Entry, Outcome


class Applied(Struct, frozen=True):
    """The result of applying one entry."""

    state: ClusterState
    outcome: Outcome
    events: tuple[Event, ...] = ()


def apply_entry(state: ClusterState, index: int, entry: Entry, in_place: bool = False) -> Applied:
    """Apply a decoded log entry, at most once per (proposer, incarnation, sequence).

    See ``Context`` for ``in_place``.
    """
    state, context = replace(state, index=index), Context(index, entry.at, in_place)
    if not entry.proposer:
        # The log's initial entry, which is never retried.
        return _apply_command(state, context, entry.command)
    record = state.proposers.get(entry.proposer, ProposerRecord(entry.incarnation))
    if entry.incarnation < record.incarnation:
        outcome = Outcome(
            index,
            "stale-proposer",
            f"{entry.proposer} restarted (incarnation {record.incarnation}); a proposal of "
            f"incarnation {entry.incarnation} has no effect any more",
        )
        return Applied(_count(state, outcome.error), outcome)
    if entry.incarnation > record.incarnation:
        record = ProposerRecord(entry.incarnation)
    known = record.outcomes.get(entry.sequence)
    if known is not None:
        return Applied(state, known)
    if entry.sequence < record.settled:
        return Applied(state, Outcome(index, "stale-proposer", "this proposal was settled before"))
    applied = _apply_command(state, context, entry.command)
    state = audited(state, applied.state, entry, applied.outcome)
    return replace(applied, state=_remember(state, context, entry, record, applied.outcome))


def _apply_command(state: ClusterState, context: Context, command: c.AnyCommand) -> Applied:
    """Run a command's handler, unless its idempotency key shows that it has already run."""
    index = context.index
    try:
        accounts.check_author(state, command)
        replayed = _replayed(state, command)
        if replayed is not None:
            return Applied(state, replayed)
        if (early := levels.refusal(state.level, command)) is not None:
            raise Refused(early.slug, early.detail)
        change = _HANDLERS[type(command)](state, context, command)
    except Refused as refusal:
        return Applied(_count(state, refusal.slug), Outcome(index, refusal.slug, refusal.detail))
    outcome = Outcome(index, job_id=change.job_id, job_ids=change.job_ids)
    if type(command) is c.SubmitJob and len(change.events) == 1:
        changed = change.state  # no job has ended or gone, so no task fails and no webhook is due
    else:
        change = chains.resolve_dependents(context, change)
        changed = webhooks.announced(state, context, datasets.fail_orphaned_tasks(context, change))
    return Applied(_keep_key(changed, context, command, outcome), outcome, change.events)


# --- remembering what was done ---------------------------------------------------------------------------------


def _remember(
    state: ClusterState, context: Context, entry: Entry, record: ProposerRecord, outcome: Outcome
) -> ClusterState:
    """Store an entry's outcome for deduplication, and drop outcomes that its proposer no longer awaits."""
    settled = max(record.settled, entry.settled)
    outcomes = record.outcomes if context.in_place else record.outcomes.copy()
    if outcomes and min(outcomes) < settled:  # the entries of a burst mostly settle nothing
        outcomes = {seq: stored for seq, stored in outcomes.items() if seq >= settled}
    outcomes[entry.sequence] = outcome
    while len(outcomes) > MAX_OUTSTANDING:
        oldest = min(outcomes)
        del outcomes[oldest]
        settled = oldest + 1
    updated = ProposerRecord(entry.incarnation, settled, outcomes)
    return replace(state, proposers={**state.proposers, entry.proposer: updated})


def _replayed(state: ClusterState, command: c.AnyCommand) -> Outcome | None:
    """Return the stored outcome for a command's idempotency key, or None if there is none."""
    if not isinstance(command, c.Write) or command.key is None:
        return None
    record = state.keys.get(command.key)
    if record is None:
        return None
    if record.request_sha256 != command.request_sha256:
        raise Refused(
            "idempotency-key-reused",
            f"Idempotency-Key '{command.key}' was used before with a different request; "
            "use a new key for a new request.",
        )
    return replace(record.outcome, replayed=True)


def _keep_key(
    state: ClusterState, context: Context, command: c.AnyCommand, outcome: Outcome
) -> ClusterState:
    if not isinstance(command, c.Write) or command.key is None:
        return state
    # copy() is 5x as fast as {**} for thousands of keys after a deletion.
    keys = state.keys if context.in_place else state.keys.copy()
    keys[command.key] = KeyRecord(command.request_sha256, outcome)
    if len(keys) > MAX_KEYS:
        for key in keys_to_forget(state, keys, MAX_KEYS):
            del keys[key]
    return replace(state, keys=keys)


def _count(state: ClusterState, slug: str) -> ClusterState:
    return replace(state, refused={**state.refused, slug: state.refused.get(slug, 0) + 1})


_HANDLERS: Final[Handlers] = {
    **cluster.HANDLERS,
    **nodes.HANDLERS,
    **pools.HANDLERS,
    **gpus.HANDLERS,
    **gpu_health.HANDLERS,
    **accounts.HANDLERS,
    **backups.HANDLERS,
    **jobs.HANDLERS,
    **generations.HANDLERS,
    **anomalies.HANDLERS,
    **host_failures.HANDLERS,
    **checkpoints.HANDLERS,
    **folders.HANDLERS,
    **worker_groups.HANDLERS,
    **projects.HANDLERS,
    **saved_views.HANDLERS,
    **images.HANDLERS,
    **pausing.HANDLERS,
    **priority.HANDLERS,
    **webhooks.HANDLERS,
    **housekeeping.HANDLERS,
    **loose_files.HANDLERS,
    **tracking.HANDLERS,
    **datasets.HANDLERS,
    **inspection.HANDLERS,
}
