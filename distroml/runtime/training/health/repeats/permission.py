"""Decides whether a health check may repeat a step, compute a rank's shards elsewhere, or move a rank.

In general it may if the job has requested the check, or if no rank has seen a side effect. Unless a function concerns
only this rank, all ranks must call it together.
"""

from __future__ import annotations

from distroml.runtime.training.health.check import CheckContext
from distroml.runtime.training.health.repeats.backup import has_own_step, restores_in_place
from distroml.runtime.training.health.repeats.effects import MOVES_WEIGHTS, SideEffects
from distroml.runtime.training.health.repeats.variables import users_adapter
from distroml.runtime.training.loop.finiteness import scales_loss
from distroml.runtime.training.recovery.transfer import gather_short, gather_values
from distroml.runtime.training.state import arithmetic_flags, guesses
from distroml.runtime.training.state.changes.places import declared_rules, places_of
from distroml.spec.health import AUDIT_EVERY_N_STEPS

OVERFLOW = "the loss scale has overflowed"
OTHER_DATA = "the workers hold different data"
TIED = "the job's code ties each shard to its worker"
AT_RISK = "a new worker may lack the variables that the job's protection names"
IN_TURN = "each shard of a worker continues from what the one before has changed"
MAX_REASON_CHARS = 300


def effects_of(context: CheckContext) -> SideEffects | None:
    """Return this process's side-effect tracker, or None if the job's code is not tracked. Uses no collective."""
    is_observed = users_adapter(context.strategy.adapter) is not None
    return context.effects if is_observed and arithmetic_flags.checks_spare_state() else None


def all_can_roll_back(context: CheckContext) -> bool:
    """Return whether every rank can still roll back the current step. All ranks must call this together."""
    attempt, adapter = context.attempt, context.strategy.adapter
    can_roll_back = attempt.can_roll_back and (
        restores_in_place(adapter) or not attempt.has_changed_weights
    )
    return all(gather_short(context.group, can_roll_back, bool))


def pins_shards(context: CheckContext) -> bool:
    """Return whether this rank must compute its own shards, because of local state or an irreversible trial."""
    adapter = context.strategy.adapter
    may_move = has_own_step(adapter) or context.run.state.exchanges_after_moving
    return "local" in declared_rules(adapter).values() or (
        may_move and not restores_in_place(adapter)
    )


def why_not_repeatable(context: CheckContext, *, overflowed_shards: int = 0) -> str:
    """Return why the current pass must not be rolled back and repeated, or an empty string. All ranks call this.

    Args:
        overflowed_shards: the number of shards with non-finite gradients, if those are the only reason to repeat.
    """
    effects, adapter = effects_of(context), context.strategy.adapter
    if effects is None:
        return ""
    is_asked_for, backup = adapter.spec.health.audit_every_n_steps, context.backups.current
    is_overflow = overflowed_shards > 0 and is_loss_scaled(context)
    # Requesting audits does not allow repeating overflows, and a user's step may scale its loss in a way that cannot be
    # detected.
    may_be_overflow = is_overflow or (overflowed_shards > 0 and has_own_step(adapter))
    if is_overflow and (overflowed_shards == context.dist.shards.count > 1 or effects.seen):
        own = OVERFLOW
    elif is_asked_for and not may_be_overflow:
        own = ""
    elif context.attempt.has_changed_weights and not context.run.state.exchanges_after_moving:
        own = MOVES_WEIGHTS  # only later steps begin with a copy of all of them
    elif backup is not None and backup.is_batch_used_up:
        own = "a batch holds an iterator"
    else:
        own = effects.of_pass(context)
    reason = first_reason(context, OVERFLOW if own and is_overflow else own)
    if reason not in ("", OVERFLOW) and not is_asked_for:
        _tell(
            context,
            "repeats",
            f"step {context.run.state.step + 1} and others like it are not computed again to look for faulty hosts, because "
            f"{reason}. If a second pass does no harm, set health.audit_every_n_steps: {AUDIT_EVERY_N_STEPS}.",
        )
    return reason


def why_not_confirmed(context: CheckContext) -> str:
    """Return why whole steps must not be computed again to confirm a spike, or an empty string."""
    if effects_of(context) is None or context.strategy.spec.health.audit_every_n_steps:
        return ""
    return first_reason(context, own_state(context))


def why_shards_stay(context: CheckContext, *, is_asked_for: bool) -> str:
    """Return why shards must not be computed on other ranks, or an empty string. All ranks call this.

    Another rank might get a different result, or be changed by the shard. Fewer reasons apply if the job has explicitly
    requested the check (``is_asked_for``).
    """
    effects = effects_of(context)
    if effects is None or context.dist.shards.count == 1:
        return ""
    own = effects.failure or (_differing_attribute(context) if is_asked_for else own_state(context))
    if context.dist.shards.most > 1 and effects.carries_over:
        own = own or IN_TURN
    report = own[:MAX_REASON_CHARS], effects.data_digest()
    reasons, digests = zip(*gather_short(context.group, report, tuple[str, int]), strict=True)
    return next(filter(None, reasons), OTHER_DATA if len(set(digests)) > 1 else "")


def why_bound(context: CheckContext, *, is_asked_for: bool) -> str:
    """Return why a slow rank must be neither tested nor moved, or an empty string. All ranks call this.

    The test times its shards on other ranks. Fewer reasons apply if the job sets ``health.slow_ranks``
    (``is_asked_for``).
    """
    is_tied = context.dist.has_exchanged or pins_shards(context)
    if any(gather_values(context.group, is_tied, bool)):
        return TIED
    effects = effects_of(context)
    if effects is None:
        return ""
    if is_asked_for:
        return first_reason(context, effects.failure)
    effects.renew(context)
    risk = context.run.variables.risk
    lost = effects.of_reading(context) or (AT_RISK if risk else "")
    if reason := why_shards_stay(context, is_asked_for=False) or first_reason(context, lost):
        _tell(
            context,
            "moves",
            f"a slow rank is neither tested nor moved, because {reason}. If it does no harm to compute steps again on other "
            "workers and to replace a worker, set health.slow_ranks: move.",
        )
    return reason


def own_state(context: CheckContext) -> str:
    """Describe the rank-local state that this rank's results may depend on, or return an empty string.

    This uses no collective.
    """
    effects = effects_of(context)
    if effects is None:
        return ""
    variables = context.run.variables
    # What only ``evaluate`` changes, such as its timings, does not count.
    own = {*variables.differing, *variables.uncopied} if effects.keeps_changing else ()
    return (
        effects.of_any_pass()
        or effects.seen
        or (f"steps change {min(own)}" if own else _differing_attribute(context))
    )


def _differing_attribute(context: CheckContext) -> str:
    """Describe an attribute that steps change and that was observed to differ between ranks, or return an empty string."""
    variables, places = context.run.variables, places_of(context.run.state.model)
    for address in sorted(variables.differing):
        place = places and places.get(variables.tracker.inventory.owner_of(address), address.name)
        if place and (place.changes_early or place.changes_late):
            return f"steps change {address}"
    return ""


def is_loss_scaled(context: CheckContext) -> bool:
    """Return whether the runtime or the user's step scaled this rank's latest loss. Uses no collective."""
    adapter = context.strategy.adapter
    is_by_step = has_own_step(adapter) and context.step_context.scaling.is_scaled
    return is_by_step or scales_loss(adapter, context.run.state)


def first_reason(context: CheckContext, own: str) -> str:
    """Gather each rank's ``own`` reason, and return the first non-empty one in rank order, or an empty string."""
    return next(filter(None, gather_short(context.group, own[:MAX_REASON_CHARS], str)), "")


def log_pinned_shards(context: CheckContext, reason: str) -> None:
    """Log once that health checks will not compute shards on other ranks, and why."""
    _tell(
        context,
        "trials",
        f"health checks compute no shard on another worker, because {reason}. A host that errs in every pass is not found.",
    )


def _tell(context: CheckContext, subject: str, text: str) -> None:
    """Log once, on rank 0, that a check is skipped."""
    if context.group.rank == 0:
        guesses.decided(f"health.{subject}", text)
