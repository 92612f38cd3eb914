"""What becomes of a script's memory snapshot when its ranks must move. Pure; used by ``migration`` and ``pausing``.

The workers store the snapshot before they finish (``script.worker.memory.saver``), so a generation normally ends with
its state on disk. It ends earlier only if the nodes that stay have the whole snapshot, or if storing has failed.
"""

from __future__ import annotations

from collections.abc import Sequence

from distroml.model import KeptFolder, Member
from distroml.model.commands.checkpoints import DropStates
from distroml.model.layout.script_facts import Recovery, Storing
from distroml.model.levels import Feature
from distroml.model.reports import WorkerFact
from distroml.runtime.coordinator.decisions import Decision, RunView, Turn
from distroml.runtime.coordinator.monitoring.facts import sighting_of


def has_failed_to_store(run: RunView) -> bool:
    """Return whether all scripts have ended, and their state could not be stored."""
    stages = _stages(run)
    return Storing.FAILED in stages and stages <= {Storing.FAILED, None}


def may_carry(turn: Turn, run: RunView, staying: Sequence[Member]) -> bool:
    """Return whether storing takes long, and the nodes of ``staying`` have a copy of all that the others hold.

    Each part is on two nodes, so one node may go. The coordinator does not know which two, and never takes a second.
    """
    members = run.generation.members
    going = {member.node for member in members} - {member.node for member in staying}
    is_copied = _stages(run) == {Storing.HAS_COPY}
    return is_copied and len(going) <= 1 and not turn.survey.suspects(members)


def awaits_copy(turn: Turn, run: RunView) -> bool:
    """Return whether a move should wait, because the ranks have yet to copy the snapshot that they restart from."""
    views = (turn.survey.views.get(member.node) for member in run.generation.members)
    if any(view and (view.leaving or view.node.drain_deadline) for view in views):
        return False
    waited_s = turn.now.monotonic_s - sighting_of(run.job, turn.facts).generation_since_s
    is_restoring = any(fact.script and fact.script.is_restoring for fact in run.ranks.values())
    return is_restoring and waited_s < turn.settings.script_start_deadline_s


def holds_snapshot(turn: Turn, run: RunView) -> bool:
    """Return whether the workers of a failed generation have a snapshot, and could store it."""
    held = (Recovery.MEMORY, Recovery.SURVIVORS) if run.job.spec.in_place else (Recovery.MEMORY,)
    alive = (fact.script for fact in run.ranks.values() if fact.exit_code is None)
    return turn.level >= Feature.KEPT_STATES and any(
        script and (script.recovery in held or script.is_restoring) for script in alive
    )


def drop_superseded(turn: Turn, run: RunView) -> list[Decision]:
    """Delete the states from before this generation once its script has trained and saved."""
    job, number = run.job, run.generation.number
    folder = job.folder or KeptFolder()
    may_inherit = job.spec.continues is not None and not folder.states_since
    has_earlier = may_inherit or any(part.generation < number for part in folder.states)
    if not has_earlier or turn.level < Feature.KEPT_STATES:
        return []
    ranks = ((member.node, run.ranks.get(member.rank)) for member in run.generation.members)
    if not any(fact and _has_saved(turn, node, fact) for node, fact in ranks):
        return []
    reason = f"generation {number}: the script's own save supersedes its stored state"
    return [Decision(action=DropStates(job_id=job.job_id, generation=number), reason=reason)]


def _has_saved(turn: Turn, node: str, fact: WorkerFact) -> bool:
    save, stepped_at = fact.script and fact.script.save, fact.marks.stepped_at
    if not save or stepped_at is None:
        return False
    return save.modified_ns / 1e9 + turn.facts.nodes[node].behind_s > stepped_at


def _stages(run: RunView) -> set[Storing | None]:
    """Return how far the ranks are. None stands for one that has finished, and one that still runs is under way."""
    stages: set[Storing | None] = set()
    for member in run.generation.members:
        fact = run.ranks.get(member.rank)
        stage = (fact and fact.script and fact.script.storing) or Storing.UNDER_WAY
        stages.add(None if fact and fact.outcome else stage)
    return stages
