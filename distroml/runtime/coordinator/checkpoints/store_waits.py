"""Detection of runs that must wait for files to be stored before they can finish or start. Pure."""

from __future__ import annotations

from collections.abc import Mapping

from distroml.common.text.shortening import shortened
from distroml.model import Job, NodeStatus
from distroml.model.commands.checkpoints import NoteUnstored
from distroml.model.jobs.saved import MAX_PROBLEM_BYTES, STORE_WAIT_S, UnstoredKind
from distroml.model.levels import Feature
from distroml.model.reports import WorkerFact, WorkerPhase
from distroml.runtime.coordinator.checkpoints.progress import Progress
from distroml.runtime.coordinator.decisions import Decision, RunView, Turn
from distroml.runtime.coordinator.monitoring.facts import Now, ReconcilerSettings
from distroml.runtime.coordinator.scheduling.node_survey import Survey
from distroml.spec.store_urls import LOCAL


def _retries_final_shard(fact: WorkerFact) -> str:
    """Return the error of a rank's final shard while saving it is being retried; otherwise an empty string."""
    is_trying = fact.phase is WorkerPhase.FINISHING or (fact.outcome and fact.step in fact.copying)
    if not is_trying or any(shard.step == fact.step for shard in fact.shards):
        return ""
    return dict(fact.abandoned).get(fact.step, "")


def is_retried(turn: Turn, run: RunView, step: int, at: Progress) -> bool:
    """Return whether finished ranks' final checkpoint can still succeed once the store recovers."""
    members = run.generation.members
    present = [member for member in members if turn.survey.gone(member, may_move=True) is None]
    if any(checkpoint.step == step for checkpoint in at.complete):
        # In the nodes' own stores, a shard may have gone with its node.
        return run.job.spec.checkpointing.store != LOCAL or len(present) == len(members)
    return any(_retries_final_shard(run.ranks[member.rank]) for member in present)


def note_final_shard(turn: Turn, run: RunView) -> list[Decision]:
    """Record in the log, once, that an adapter's final checkpoint waits for its store."""
    if run.job.unstored or turn.level < Feature.STORED_RESULTS:
        return []
    for fact in run.ranks.values():
        if fact.abandoned and (problem := _retries_final_shard(fact)):
            note = NoteUnstored(
                job_id=run.job.job_id,
                generation=run.generation.number,
                kind=UnstoredKind.CHECKPOINT,
                problem=shortened(problem, MAX_PROBLEM_BYTES),
            )
            return [Decision(action=note, reason=f"its final checkpoint waits: {problem}")]
    return []


def is_only_storing(run: RunView) -> bool:
    """Return whether all ranks have finished and the run only waits for its results to be stored."""
    done = [
        fact for fact in run.ranks.values() if fact.outcome or fact.phase is WorkerPhase.FINISHING
    ]
    return bool(run.job.unstored) and len(done) == len(run.generation.members)


def is_given_up(node: str, survey: Survey, now: Now, settings: ReconcilerSettings) -> bool:
    """Return whether to stop waiting for a node's files: it was removed, terminated, or down for too long."""
    if (view := survey.views.get(node)) is None or survey.is_terminated(node):
        return True
    is_away = view.status in (NodeStatus.LOST, NodeStatus.LEFT) and not view.changed
    return is_away and now.monotonic_s - view.sighting.status_since_s >= settings.checkpoint_wait_s


def start_delay(
    job: Job, jobs: Mapping[str, Job], survey: Survey, now: Now, settings: ReconcilerSettings
) -> str:
    """Return why a script may not start yet: it would miss files that a node is storing. Empty if it may start.

    These are the files of the job that it continues, or its own from before a pause or a move.
    """
    source = jobs.get(job.spec.continues or "") if job.generation is None else job
    if source is None or not source.unstored:
        return ""
    # After a failure, and on the only host, a script resumes from that host's disk.
    was_vacated = job.generation is not None and job.generation.vacated
    for note in source.unstored:
        is_recent = now.wall_s - note.since < STORE_WAIT_S
        if not (note.is_queued and is_recent) or is_given_up(note.node, survey, now, settings):
            continue
        if source is not job:
            return f"waiting for job {source.job_id} ({source.name}): {note.text}"
        # A reclaimed host does not come back, so a job that had to leave it resumes immediately.
        is_there = survey.views[note.node].is_reporting
        if was_vacated and is_there and any(host.node != note.node for host in survey.hosts):
            return "it starts once its files are stored"
    return ""
