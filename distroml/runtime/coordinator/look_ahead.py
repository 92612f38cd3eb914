"""Formation of the next generation together with a failure, so that both are proposed at once.

Pure. A recovery would otherwise wait for two consecutive commits while training is stopped. So the failure is applied
to a copy of the state, and the next generation is formed there if possible. Both entries reach the log in order, and
the state machine rejects the second without the first.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from distroml.consensus.machine import apply_entry
from distroml.consensus.state import ClusterState
from distroml.model.commands import Entry, FailGeneration, FormGeneration, MarkCheckpointCorrupt
from distroml.runtime.coordinator.decisions import Decision, WriteManifest
from distroml.runtime.coordinator.monitoring.facts import Facts, Now, ReconcilerSettings, look
from distroml.runtime.coordinator.reconciler import reconcile
from distroml.runtime.coordinator.scheduling.node_survey import Survey, survey

_PROPOSER = "look-ahead"


def with_next_generations(
    state: ClusterState,
    facts: Facts,
    now: Now,
    settings: ReconcilerSettings,
    decisions: Sequence[Decision],
    earlier: Survey | None = None,
) -> list[Decision]:
    """Return ``decisions`` plus the next generation of each failing job that can restart immediately.

    ``earlier`` is a previous survey whose unchanged parts are reused.
    """
    failing = [d.action for d in decisions if isinstance(d.action, FailGeneration)]
    if not failing:
        return list(decisions)
    ahead = state
    for number, decision in enumerate(decisions):
        if not isinstance(decision.action, FailGeneration | MarkCheckpointCorrupt | FormGeneration):
            continue
        entry = Entry(_PROPOSER, 1, number, 0, now.wall_s, decision.action)
        applied = apply_entry(ahead, ahead.index + 1, entry)
        if applied.outcome.error:
            # The real proposal will be rejected too; the next turn handles it.
            return list(decisions)
        ahead = applied.state
    jobs = {action.job_id for action in failing}
    writing = {
        (effect.job_id, effect.generation, effect.step)
        for effect in (decision.action for decision in decisions)
        if isinstance(effect, WriteManifest)
    }
    seen = look(
        facts,
        ahead,
        facts.nodes,
        now,
        writing=facts.writing | writing,
        write_failures=facts.write_failures,
        began_s=facts.began_s,
        full=facts.full,
        skipped=facts.skipped,
    )
    nodes = survey(ahead, seen, now, settings, earlier)
    following = [
        replace(decision, together=True)
        for decision in reconcile(ahead, seen, now, settings, nodes)
        if isinstance(decision.action, FormGeneration) and decision.action.job_id in jobs
    ]
    return [*decisions, *following]
