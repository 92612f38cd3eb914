"""Progress of a generation's uncommitted checkpoints, and decisions to commit or abandon them.

Pure; used by ``reconciler``. Everything is derived from the shards that agents list and from the committed
checkpoints, so a new leader sees the same. Only steps after the newest commit of this generation are considered.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from msgspec import Struct

from distroml.model import CheckpointStatus, Generation, JobStatus
from distroml.model.commands import AbandonCheckpoint, BeginCheckpoint
from distroml.model.reports import Former, ShardFact, WorkerFact
from distroml.runtime.coordinator.decisions import Decision, RunView, Turn, WriteManifest
from distroml.runtime.coordinator.monitoring.facts import sighting_of, workers_of


class OpenCheckpoint(Struct, frozen=True, kw_only=True):
    """A step with durable shards that may still be committed."""

    step: int
    shards: tuple[ShardFact, ...]
    """The durable shards in rank order; there is one per rank once the checkpoint is complete."""
    complete: bool


class Progress(Struct, frozen=True, kw_only=True):
    """Checkpoints of one generation that are not committed, by step in ascending order."""

    open: tuple[OpenCheckpoint, ...]
    dead: dict[int, str]
    """Steps that will never be complete, with the reason."""

    @property
    def complete(self) -> tuple[OpenCheckpoint, ...]:
        return tuple(checkpoint for checkpoint in self.open if checkpoint.complete)


def progress(turn: Turn, run: RunView) -> Progress:
    """Sort a generation's uncommitted checkpoints into those that may still be committed and failed ones."""
    number, checkpoints = run.generation.number, run.job.checkpoints
    if run.job.is_rolled_back(number):
        return Progress(open=(), dead={})
    saved = _saved(turn, run)
    floor = max((c.step for c in checkpoints if c.generation == number), default=-1)
    # An earlier generation's checkpoint may have been committed after it failed, while this one
    # resumed from an earlier step.
    floor = max(floor, run.job.commit_floor(number) - 1)
    # This generation's own corrupt checkpoints count too, so the same shards are not committed
    # again.
    settled = {c.step for c in checkpoints if c.status is CheckpointStatus.COMMITTED}
    shards = {
        step: held
        for step, held in _by_step(saved, run.generation).items()
        if step > floor and step not in settled
    }
    world_size = len(run.generation.members)
    dead = {
        step: why
        for step, why in _dead(turn, run, saved, shards, world_size)
        if step > floor and step not in settled
    }
    return Progress(
        open=tuple(
            OpenCheckpoint(
                step=step,
                shards=tuple(held[rank] for rank in sorted(held)),
                complete=len(held) == world_size,
            )
            for step, held in sorted(shards.items())
            if step not in dead
        ),
        dead=dict(sorted(dead.items())),
    )


def checkpoint_decisions(turn: Turn, run: RunView, at: Progress) -> list[Decision]:
    """Return decisions that begin, commit or abandon the uncommitted checkpoints ``at``, in step order."""
    job, number = run.job, run.generation.number
    decisions = [
        Decision(
            action=AbandonCheckpoint(
                job_id=job.job_id, generation=number, step=step, reason=at.dead[step]
            ),
            reason=f"checkpoint of step {step} abandoned: {at.dead[step]}",
        )
        for step in _to_announce(turn, run, at)
    ]
    if at.open and job.status is JobStatus.RUNNING:
        step = at.open[0].step
        begin = BeginCheckpoint(job_id=job.job_id, generation=number, step=step)
        decisions.append(Decision(action=begin, reason=f"first shard of step {step} is durable"))
    if at.open and at.open[0].complete:
        decisions += write_decisions(turn, run, at.open[:1])
    return decisions


def left_behind(turn: Turn, work: RunView, number: int) -> list[Decision] | None:
    """Abandon the checkpoints still open after a planned change to generation ``number``.

    Return the decisions, or None while the checkpoints may still be committed; the outgoing generation is retained
    until then.
    """
    seen_s = sighting_of(work.job, turn.facts).shards_since_s
    decisions = []
    for checkpoint in progress(turn, work).open:
        waited_s = turn.facts.observed_s - seen_s.get(checkpoint.step, turn.facts.observed_s)
        if waited_s < turn.settings.commit_wait_s:
            return None
        durable = f"{len(checkpoint.shards)} of {len(work.generation.members)} shards were durable"
        why = f"{durable} when generation {number} took over"
        command = AbandonCheckpoint(
            job_id=work.job.job_id,
            generation=work.generation.number,
            step=checkpoint.step,
            reason=why,
        )
        reason = f"checkpoint of step {checkpoint.step} abandoned: {why}"
        decisions.append(Decision(action=command, reason=reason))
    return decisions


def write_decisions(
    turn: Turn, run: RunView, complete: tuple[OpenCheckpoint, ...]
) -> list[Decision]:
    """Return a ``WriteManifest`` decision for each complete checkpoint not already being written."""
    facts = [run.ranks.get(member.rank) for member in run.generation.members]
    ended = all(fact is not None and fact.outcome is not None for fact in facts)
    return [
        Decision(
            action=WriteManifest(
                job_id=run.job.job_id,
                run_id=run.job.run_id,
                generation=run.generation.number,
                step=checkpoint.step,
                shards=checkpoint.shards,
                store=run.job.spec.checkpointing.store,
                best_metric=run.job.spec.checkpointing.best_metric,
                last=ended,
            ),
            reason=f"all {len(checkpoint.shards)} shards of step {checkpoint.step} are durable",
        )
        for checkpoint in complete
        if (*run.key, checkpoint.step) not in turn.facts.writing
    ]


def _to_announce(turn: Turn, run: RunView, at: Progress) -> list[int]:
    """Return the steps of the failed checkpoints to record as abandoned now.

    These are the newly failed ones, plus the last one if the job would otherwise stay CHECKPOINTING.
    """
    seen = sighting_of(run.job, turn.facts).abandoned_since_s
    steps = {step for step in at.dead if seen.get(step) == turn.facts.observed_s}
    if at.dead and not at.open and run.job.status is JobStatus.CHECKPOINTING:
        steps.add(max(at.dead))
    return sorted(steps)


def _saved(turn: Turn, run: RunView) -> dict[int, WorkerFact | Former]:
    """Return each rank's record of saved shards, including ranks that left by a planned change."""
    number = run.generation.number
    if number == run.job.generation_number:
        # No rank has left the newest generation, so skip scanning all workers.
        return dict(run.ranks)
    left = {
        fact.former.rank: fact.former
        for _, fact in workers_of(run.job, turn.facts)
        if fact.former is not None and fact.former.generation == number
    }
    return {**left, **run.ranks}


def _by_step(
    ranks: Mapping[int, WorkerFact | Former], generation: Generation
) -> dict[int, dict[int, ShardFact]]:
    shards: dict[int, dict[int, ShardFact]] = {}
    for member in generation.members:
        fact = ranks.get(member.rank)
        for shard in fact.shards if fact else ():
            if shard.rank == member.rank:
                shards.setdefault(shard.step, {})[shard.rank] = shard
    return shards


def _dead(
    turn: Turn,
    run: RunView,
    saved: Mapping[int, WorkerFact | Former],
    shards: Mapping[int, Mapping[int, ShardFact]],
    world_size: int,
) -> Iterator[tuple[int, str]]:
    """Yield (step, reason) for checkpoints that cannot complete; a later reason overrides an earlier."""
    newest_whole = max((s for s, held in shards.items() if len(held) == world_size), default=-1)
    first_seen = sighting_of(run.job, turn.facts).shards_since_s
    for step, held in shards.items():
        waited_s = turn.facts.observed_s - first_seen.get(step, turn.facts.observed_s)
        if len(held) < world_size and step < newest_whole:
            yield step, f"the checkpoint of step {newest_whole} was complete before it"
        elif len(held) < world_size and waited_s >= turn.settings.checkpoint_deadline_s:
            yield step, f"{len(held)} of {world_size} shards after {waited_s:.0f} s"
    for rank in sorted(saved):
        for step, why in saved[rank].abandoned:
            if rank not in shards.get(step, ()):  # a final shard is tried again
                yield step, f"rank {rank} could not write its shard: {why}"
    for (job_id, number, step), why in turn.facts.write_failures.items():
        if (job_id, number) == run.key:
            yield step, f"its manifest could not be written: {why}"
