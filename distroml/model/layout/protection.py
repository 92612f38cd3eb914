"""Assessment of how much progress a job would lose if one worker failed now, with the reason and advice.

The result is never stored. Each node derives it from the replicated job and the ranks' reports, so it needs no log
entry and does not depend on which node coordinates.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from enum import StrEnum
from typing import Annotated, Final

from msgspec import Meta, Struct
from msgspec.structs import replace

from distroml.common.text.losses import FROM_MEMORY, cost_text
from distroml.common.text.quantities import counted
from distroml.model import ASSIGNED, Generation, Job
from distroml.model.datasets.task_jobs import is_dataset_job
from distroml.model.layout.kept_state import state_for
from distroml.model.layout.obstacles import Obstacle, one_of
from distroml.model.layout.placement import layout_in
from distroml.model.layout.script_facts import (
    BatchKeeper,
    Recovery,
    Resizing,
    Resumption,
    ScriptFact,
    StoredSave,
)
from distroml.model.layout.script_plan import Plan, Restore
from distroml.model.layout.state_writes import StateWrite, state_write_of
from distroml.model.reports import WorkerFact
from distroml.spec import JobSpec

_GENERAL_ADVICE: Final = (
    "keep to what docs/run/frameworks.md lists, or use distroml.epochs and distroml.batches"
)
_RESUME_ADVICE: Final = "have the script load its newest save, or name that with --on-restart"
_FROM_STATE_DIR: Final = "it would resume from the state in its --state-dir"
_NO_RESTARTS: Final = Obstacle(
    "the job would fail, since its max_restarts is 0", "raise max_restarts"
)
_NO_RESTARTS_OF_LAUNCHER: Final = Obstacle("the run would end", "leave out --max-restarts 0")
_NOT_KNOWN_TO_FIT: Final = Obstacle("it has taken none yet that is known to fit other ranks")


class Loss(StrEnum):
    """How much progress a failure would lose."""

    NO_STEP = "no_step"
    STEPS_SINCE_SAVE = "steps_since_save"
    EVERYTHING = "everything"


class Sequel(StrEnum):
    """What a ``distroml-run`` would do after losing a host."""

    SPARE = "spare"
    WAITS = "waits"
    RESIZES = "resizes"
    """The run would go on with another number of ranks, and lose no more than after any other failure."""
    RESIZES_WITHOUT_STATE = "resizes_without_state"
    ENDS = "ends"


class HostLoss(Struct, frozen=True):
    """What losing a host would mean for a ``distroml-run`` on several hosts."""

    sequel: Sequel
    reason: Annotated[str, Meta(description="human-readable explanation")]
    advice: Annotated[str, Meta(description="human-readable advice; may be empty")] = ""


class Protection(Struct, frozen=True, kw_only=True):
    """An assessment of how much progress a job would lose if one worker failed now."""

    loses: Loss
    save_step: Annotated[
        int | None,
        Meta(
            description="step of the save that the job would resume from (with no_step, only if all ranks were lost); null: "
            "there is no save, or its step is unknown"
        ),
    ]
    reason: Annotated[str, Meta(description="human-readable explanation")]
    advice: Annotated[
        str,
        Meta(
            description="human-readable advice on what to change; may be empty; several pieces are separated by semicolons, the most effective first"
        ),
    ]
    reasons: Annotated[tuple[str, ...], Meta(description="the clauses of reason")] = ()
    changes: Annotated[tuple[str, ...], Meta(description="the pieces of advice")] = ()
    may_change_result: Annotated[
        bool,
        Meta(
            description="whether a failure could lose variables of an adapter, which reason names"
        ),
    ] = False
    state_write: Annotated[
        StateWrite | None,
        Meta(
            description="null unless DistroML holds a script's state, and knows what writing it costs"
        ),
    ] = None
    is_provisional: Annotated[
        bool, Meta(description="whether the ranks have yet to show how they would recover")
    ] = False
    plan: Annotated[
        Plan | None,
        Meta(
            description="how a failure now would restore a script's state; null for an adapter, until the ranks have shown it, and if the job would end"
        ),
    ] = None
    host_loss: Annotated[
        HostLoss | None,
        Meta(description="null unless the job is a distroml-run that could go on without a host"),
    ] = None


def protection_of(job: Job, ranks: Sequence[WorkerFact]) -> Protection | None:
    """Assess how much progress a job would lose if one worker failed now.

    Args:
        ranks: the reports about the ranks of the training generation, in rank order.

    Returns:
        None if the job has no ranks, does not train, or no rank has reported on its script. Older versions never
            report.
    """
    generation = job.training_generation
    if generation is None or job.status not in ASSIGNED or is_dataset_job(job.spec):
        return None
    if job.spec.script is None:
        protection, risk = _of_adapter(job, generation, ranks), state_risk(ranks)
        # A job that starts over recreates its variables.
        if risk is None or protection.loses is Loss.EVERYTHING:
            return protection
        return replace(_because(risk, protection), may_change_result=True)
    scripts = [worker.script for worker in ranks if worker.script is not None]
    if not scripts:
        return None
    risk = first_risk(ranks)
    protection = _of_script(job.spec, generation, scripts, risk, _from_disk(job, scripts))
    protection = replace(protection, is_provisional=not (risk or is_settled(job, ranks)))
    costs = [script.writing for script in scripts if script.writing is not None]
    return replace(
        protection,
        state_write=state_write_of(job.spec, costs),
        host_loss=_host_loss(job, generation, scripts, protection),
    )


def first_risk(ranks: Sequence[WorkerFact]) -> Obstacle | None:
    """Return the first obstacle to in-place recovery that a rank reports, or None. It names the rank unless that is 0."""
    for worker in ranks:
        if risk := worker.script and worker.script.risk:
            where = f" (on rank {worker.rank})" if worker.rank else ""
            return Obstacle(risk.reason + where, risk.advice or _GENERAL_ADVICE, risk.code)
    return None


def rereading(seconds: int) -> Obstacle:
    """Describe the time that a restart from memory would need to bring its loaders to their positions."""
    return Obstacle(
        f"a restart would read its data again for about {seconds} s, to reach the position of its snapshot",
        "to resume at once, use a DataLoader over a map-style dataset whose workers keep no state, or TorchData's "
        "StatefulDataLoader for a stream",
    )


def state_risk(ranks: Sequence[WorkerFact]) -> Obstacle | None:
    """Return the first warning by a rank about adapter variables that a failure could lose, or None."""
    return next((worker.state_risk for worker in ranks if worker.state_risk), None)


def has_begun(generation: Generation, ranks: Sequence[WorkerFact]) -> bool:
    """Return whether all ranks of an adapter job have restored the state."""
    restored = sum(worker.marks.restored_at is not None for worker in ranks)
    return generation.running_at is not None or restored == len(generation.members)


def is_settled(job: Job, ranks: Sequence[WorkerFact]) -> bool:
    """Return whether a job's start or recovery is over, so that its protection is not a passing state."""
    assert job.training_generation is not None
    if job.spec.script is None:
        return has_begun(job.training_generation, ranks)
    known = [fact.script.recovery for fact in ranks if fact.script is not None]
    protected = known.count(Recovery.SURVIVORS) + known.count(Recovery.MEMORY)
    return Recovery.RESTART in known or protected == len(job.training_generation.members)


# --- adapters --------------------------------------------------------------------------------------------------


def _of_adapter(job: Job, generation: Generation, ranks: Sequence[WorkerFact]) -> Protection:
    spec, restart = job.spec, _from_checkpoint(job)
    layout = layout_in(spec, generation)
    if not spec.max_restarts:
        return _because(_NO_RESTARTS, restart)
    if not has_begun(generation, ranks):
        return _because(Obstacle("not all ranks have the state yet"), restart)
    lacks_copies = any(len(holders) == 1 for holders in layout.holders)
    if risk := _lack_of_holders(spec, generation, lacks_copies=lacks_copies):
        return _because(risk, restart)
    holders = "each piece of its state has a copy" if layout.holders else "each rank has the state"
    if state_risk(ranks):
        holders = "the rest of its state has a copy"
    protection = _from_survivors(holders, restart, _copy_interval(spec))
    if len(set(layout.nodes)) > 1 and (warning := layout.warning(saves=spec.saves)):
        return _adding(protection, warning, "")
    return _with_node_loss(protection, restart, spec, generation)


def _from_checkpoint(job: Job) -> Protection:
    """Assess what an adapter job loses if no surviving rank has its state."""
    if step := job.steps_in(job.origin()):
        return _since_save(step, "it would resume from its newest checkpoint")
    if not job.spec.saves:
        return _everything("it saves no checkpoints", "set checkpointing.enabled")
    return _everything("it has no checkpoint yet", "lower checkpointing.every_n_steps")


def _copy_interval(spec: JobSpec) -> Obstacle | None:
    if spec.distributed.kind in ("local_sgd", "diloco"):
        steps = spec.distributed.sync_every_n_steps * spec.distributed.copy_every_n_syncs
        return _copied_every(steps, "distributed.copy_every_n_syncs")
    if spec.compression.has_error_feedback:
        return _copied_every(spec.compression.copy_every_n_steps)
    return None


# --- scripts ---------------------------------------------------------------------------------------------------


def _plan(scripts: list[ScriptFact], restore: Restore, reason: str) -> Plan:
    """Return the plan with which a rank has announced this way of restoring, or else make one with ``reason``."""
    plans = (script.plan for script in scripts if script.plan and script.plan.restore is restore)
    return next(plans, Plan(restore, reason, takes_snapshots=restore is Restore.ROLLBACK))


def _of_script(
    spec: JobSpec,
    generation: Generation,
    scripts: list[ScriptFact],
    risk: Obstacle | None,
    restart: Protection,
) -> Protection:
    in_memory = sum(script.recovery is Recovery.MEMORY for script in scripts) == len(
        generation.members
    )
    if in_memory and spec.max_restarts and not risk:
        plan = _plan(scripts, Restore.ROLLBACK, "it takes memory snapshots")
        protection = replace(_from_memory(scripts, restart), plan=plan)
        if rereading_s := max(script.rereading_s for script in scripts):
            delay = rereading(rereading_s)
            protection = _adding(protection, delay.reason, delay.advice)
        return _with_loss_of_all(protection, restart, spec, generation, scripts)
    if cause := risk or _why_it_restarts(spec, generation, scripts):
        protection = _because(cause, restart)
        is_shown = risk or any(script.recovery is Recovery.RESTART for script in scripts)
        if is_shown and spec.max_restarts:
            return replace(protection, plan=_plan(scripts, Restore.RESTART, cause.reason))
        return protection
    interval = _copied_by_script(spec, max(script.copy_every_n_steps for script in scripts))
    protection = _from_survivors(
        "a new process would get the state from a survivor", restart, interval
    )
    protection = replace(protection, plan=_plan(scripts, Restore.REPLAY, "its ranks can survive"))
    return _with_loss_of_all(protection, restart, spec, generation, scripts)


def _with_loss_of_all(
    protection: Protection,
    restart: Protection,
    spec: JobSpec,
    generation: Generation,
    scripts: list[ScriptFact],
) -> Protection:
    """Add what the loss of all ranks would cost. Under ``distroml-run``, any early end of the run is one."""
    if not scripts[0].is_launched:
        return _with_node_loss(protection, restart, spec, generation)
    is_elastic = any(script.resumption is Resumption.BUILT_IN for script in scripts)
    if is_elastic or scripts[0].has_state_dir:
        return protection
    return _adding(
        protection,
        "but that state ends with the run",
        "to continue after a time limit or a bug, add --state-dir DIR",
    )


def _copied_by_script(spec: JobSpec, steps: int) -> Obstacle | None:
    if steps == 1 or spec.compression.has_error_feedback:
        return _copied_every(steps)
    return Obstacle(
        f"its state is copied only every {steps} steps, which a failure during an update would repeat, or any with error feedback",
        "give distroml.elastic copy_every=1, or with error feedback lower compression.copy_every_n_steps",
    )


def _from_memory(scripts: list[ScriptFact], restart: Protection) -> Protection:
    if any(script.is_interval_estimate for script in scripts):
        return _since_save(None, f"{FROM_MEMORY}, whose interval is still being measured")
    interval = max(script.copy_every_n_steps for script in scripts)
    if interval == 1:
        return _from_survivors(f"{FROM_MEMORY}, which is taken after every step", restart, None)
    advice = "to repeat fewer steps at the price of slower training, set DISTROML_SNAPSHOT_EVERY=N, or pass every=N to distroml.batches or distroml.steps"
    return _since_save(None, f"{FROM_MEMORY}, which is taken every {interval} steps", advice)


def _why_it_restarts(
    spec: JobSpec, generation: Generation, scripts: list[ScriptFact]
) -> Obstacle | None:
    if not spec.max_restarts:
        return _NO_RESTARTS_OF_LAUNCHER if scripts[0].is_launched else _NO_RESTARTS
    ready = sum(script.recovery is Recovery.SURVIVORS for script in scripts)
    if ready == len(generation.members):
        lacks_copies = spec.distributed.copies == 1 and any(script.has_pieces for script in scripts)
        return _lack_of_holders(spec, generation, lacks_copies=lacks_copies)
    if ready or spec.in_place or all(script.recovery is Recovery.UNKNOWN for script in scripts):
        return Obstacle("not all ranks are known to have passed a first step")
    return Obstacle("the script would run again from the top", _best_change(generation, scripts))


def _best_change(generation: Generation, scripts: list[ScriptFact]) -> str:
    """Return the change that protects a script best, if it restarts from its own saves so far."""
    library = next((script.library for script in scripts if script.library), "")
    if library or not any(script.has_framework for script in scripts):
        loops = f"the loops of the package {library}" if library else "its loops"
        command = "this command" if scripts[0].is_launched else "its command"
        return f"to lose fewer steps, have a drill mark {loops}: run {command} once after 'distroml drill --mark --'"
    if len(generation.members) > 1:
        return "to lose no step, add --in-place"
    if scripts[0].is_launched:
        return "to lose fewer steps, add --in-place and --state-dir DIR"
    return "to lose no step, use --in-place on two workers or more"


def _from_disk(job: Job, scripts: list[ScriptFact]) -> Protection:
    """Assess what a script job loses if all of its processes restart, and memory has no snapshot."""
    own = _from_save(job.spec, scripts)
    written = [script.writing.step for script in scripts if script.writing and script.writing.step]
    step = max(written or [part.step for part in state_for(job).parts], default=0)
    if step and (own.loses is Loss.EVERYTHING or step > (own.save_step or step)):
        return _since_save(
            step, _FROM_STATE_DIR if written else "it would resume from its stored state"
        )
    return own


def _from_save(spec: JobSpec, scripts: list[ScriptFact]) -> Protection:
    """Assess what a script job loses if it has only its own saves."""
    known = {script.resumption for script in scripts}
    saves = [save for script in scripts if (save := script.save or script.other_save)]
    if not saves:
        if Resumption.FROM_ELSEWHERE in known:
            return _since_save(None, "it has resumed from a save outside of its working directory")
        advice = (
            "" if Resumption.BUILT_IN in known else "save into the working directory at intervals"
        )
        if scripts[0].is_launched:
            return _everything("no save of it has been seen", advice and "save at intervals")
        return _everything("no save in its working directory is finished and stored", advice)
    step = _newest_step(saves)
    if Resumption.BUILT_IN in known:
        return _since_save(step, "distroml.elastic would resume from its file")
    if Resumption.IGNORED_SAVE in known:
        return _everything("its last restart began at step 0, despite a save", _RESUME_ADVICE)
    if known & {Resumption.RESUMED, Resumption.FROM_ELSEWHERE}:
        return _since_save(step, "it has resumed from a save before")
    if spec.on_restart:
        return _since_save(step, "it is not known yet whether --on-restart makes it resume")
    if Resumption.NEEDS_ARGUMENT in known:
        return _everything(
            "Trainer would ignore its saves, unless the script finds one and passes it to train()",
            _advice_for_trainer(spec.script or ""),
        )
    reason = "it is not known whether it loads its save, and if not it loses everything"
    return _since_save(step, reason, _RESUME_ADVICE)


def _advice_for_trainer(script: str) -> str:
    # After its configuration file, LLaMA-Factory takes no options with dashes.
    if "llamafactory" in script and (".yaml" in script or ".yml" in script):
        return "add --on-restart='resume_from_checkpoint=OUTPUT_DIR/checkpoint-*'"
    return "add --on-restart='--resume_from_checkpoint OUTPUT_DIR/checkpoint-*', or use get_last_checkpoint"


def _newest_step(saves: list[StoredSave]) -> int | None:
    """Return the step of the newest save whose step is known, or None. Only the ranks that wrote a save know its step."""
    dated = [(save.modified_ns, save.step) for save in saves if save.step is not None]
    return max(dated)[1] if dated else None


# --- the hosts of distroml-run ---------------------------------------------------------------------------------


def _host_loss(
    job: Job, generation: Generation, scripts: list[ScriptFact], protection: Protection
) -> HostLoss | None:
    """Assess the loss of the host with the most ranks, given the ``protection`` against the failure of one worker."""
    spec, hosts = job.spec, Counter(member.node for member in generation.members)
    spares = Counter(spare.node for spare in generation.spares if spare.node not in hosts)
    if not (scripts[0].is_launched and spec.max_restarts) or len(hosts) + len(spares) < 2:
        return None
    before, lost = hosts.total(), max(hosts.values())
    is_welcome = any(before + count <= spec.resources.workers for count in spares.values())
    if is_welcome and all(script.can_resize for script in scripts):
        return None  # it is about to grow
    fitting = [
        count for count in spares.values() if count <= spec.resources.workers - before + lost
    ]
    after = before - lost + (lost if lost in fitting else max(fitting, default=0))
    which = "a host" if lost == min(hosts.values()) else "its largest host"
    # Idle hosts get spares only with standby processes, and are otherwise unknown to the job.
    lead = f"if {which} were lost{'' if spec.standby else ' with no spare host waiting'}"
    if after < spec.resources.fewest:
        return HostLoss(Sequel.WAITS, f"{lead}, the run would wait for a replacement")
    if len(hosts) == 1:
        cost = _cost_of(_from_disk(job, scripts))
        text = f"if its host were lost, a spare would take over, which would cost {cost}"
        return HostLoss(Sequel.SPARE, text)
    if after == before:
        return HostLoss(Sequel.SPARE, f"{lead}, a spare would take over")
    change = f"{'shrink' if after < before else 'grow'} from {before} to {counted(after, 'rank')}"
    is_held = protection.plan is not None and protection.plan.restore is not Restore.RESTART
    if not is_held or all(script.is_elastic for script in scripts):
        return HostLoss(Sequel.RESIZES, f"{lead}, the run would {change}")
    resizings = [script.resizing or Resizing(obstacle=_NOT_KNOWN_TO_FIT) for script in scripts]
    if obstacle := one_of(resizing.obstacle for resizing in resizings):
        return _without_state(spec, scripts, lead, change, obstacle)
    batch, advice = _batch_after(
        max(resizings, key=lambda known: known.global_batch), before, after
    )
    text = f"{lead}, the run would {change} and go on from its snapshot{batch}"
    return HostLoss(Sequel.RESIZES, text, advice)


def _without_state(
    spec: JobSpec, scripts: list[ScriptFact], lead: str, change: str, obstacle: Obstacle
) -> HostLoss:
    """Assess a change in the number of ranks that neither the snapshot nor a saved state would outlast."""
    if scripts[0].has_state_dir and not any(script.save or script.other_save for script in scripts):
        text = f"{lead}, the run would end and leave its state in --state-dir: it cannot {change}, since {obstacle.reason}"
        return HostLoss(Sequel.ENDS, text, obstacle.advice)
    cost = _cost_of(_from_save(spec, scripts))
    text = f"{lead}, that would cost {cost}: the run would {change} without its snapshot, since {obstacle.reason}"
    return HostLoss(Sequel.RESIZES_WITHOUT_STATE, text, obstacle.advice)


def _batch_after(resizing: Resizing, before: int, after: int) -> tuple[str, str]:
    """Return a clause on the global batch of ``after`` ranks, with its punctuation in front, and advice."""
    samples, keeper = resizing.global_batch, resizing.keeper
    if samples % after:
        return f"; a step has {samples:,} samples, which {after} ranks cannot share equally", ""
    if keeper is BatchKeeper.WIDTH:
        return ", with the same global batch by --keep-batch-of", ""
    if keeper is BatchKeeper.ACCUMULATION:
        doubt = f" if its batches divide among {after} ranks" if before % after else ""
        return f", with the same global batch by accumulation{doubt}", ""
    change = "the global batch would change"
    if samples:
        change = f"a step has {samples:,} samples, and would have {samples * after // before:,}"
    return (
        f"; {change} unless the script divides its batch by the number of ranks",
        "" if keeper is BatchKeeper.NO_LOADER else f"if it does not, add --keep-batch-of {before}",
    )


def _cost_of(protection: Protection) -> str:
    return cost_text(protection.loses, protection.save_step, protection.reason)


# --- both ------------------------------------------------------------------------------------------------------


def _lack_of_holders(
    spec: JobSpec, generation: Generation, *, lacks_copies: bool
) -> Obstacle | None:
    """Return why the survivors of one lost worker would not have the whole state, or None if they would."""
    if len(generation.members) == 1:
        has_shrunk = spec.resources.workers > 1
        advice = "free a slot for another worker" if has_shrunk else "use two workers or more"
        return Obstacle("it has only one worker", f"to lose no step, {advice}")
    if lacks_copies:
        advice = "to lose no step, set distributed.copies to 2"
        return Obstacle("pieces of its state have no copy", advice)
    return None


def _copied_every(steps: int, field: str = "compression.copy_every_n_steps") -> Obstacle | None:
    reason = f"its ranks save their state to each other only every {steps} steps"
    return Obstacle(reason, f"lower {field}") if steps > 1 else None


def _from_survivors(reason: str, restart: Protection, interval: Obstacle | None) -> Protection:
    if interval is not None:
        return _since_save(None, interval.reason, interval.advice)
    return _assessed(Loss.NO_STEP, restart.save_step, reason, "")


def _with_node_loss(
    protection: Protection, restart: Protection, spec: JobSpec, generation: Generation
) -> Protection:
    """Add a warning about losing the node to ``protection``, if all ranks run on one node.

    Only the reason and advice change.

    Args:
        protection: the assessment for the failure of one worker.
        restart: the assessment for the loss of all ranks, after which only saved state remains.
    """
    node, *others = {member.node for member in generation.members}
    if others:
        return protection
    if spec.checkpointing.replicas == 1 and restart.reason != _FROM_STATE_DIR:
        restart = _everything("checkpointing.replicas is 1", "")
    cost = _cost_of(restart)
    reason = f"but all ranks are on node {node}, whose loss would cost {cost} ({restart.reason})"
    advice = "spread it over two nodes" + (" with --nodes 2" if spec.script else "")
    return _adding(protection, reason, advice)


def _since_save(step: int | None, reason: str, advice: str = "") -> Protection:
    return _assessed(Loss.STEPS_SINCE_SAVE, step, reason, advice)


def _everything(reason: str, advice: str) -> Protection:
    return _assessed(Loss.EVERYTHING, None, reason, advice)


def _assessed(loses: Loss, step: int | None, reason: str, advice: str) -> Protection:
    return _adding(Protection(loses=loses, save_step=step, reason="", advice=""), reason, advice)


def _because(risk: Obstacle, restart: Protection) -> Protection:
    """Return the assessment of a full ``restart``, with the ``risk`` that forces it prepended."""
    return _worded(restart, (risk.reason, *restart.reasons), (risk.advice, *restart.changes))


def _adding(protection: Protection, reason: str, advice: str) -> Protection:
    return _worded(protection, (*protection.reasons, reason), (*protection.changes, advice))


def _worded(protection: Protection, reasons: tuple[str, ...], changes: Sequence[str]) -> Protection:
    changes = tuple(filter(None, changes))
    reason, advice = "; ".join(reasons), "; ".join(changes)
    return replace(protection, reason=reason, advice=advice, reasons=reasons, changes=changes)
