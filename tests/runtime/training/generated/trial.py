"""Runs one job on real workers, and judges what comes of it."""

from __future__ import annotations

import math
import re
import shutil
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from msgspec.structs import replace
from torch import Tensor

from distroml.model.jobs.incidents import FailureKind
from distroml.runtime.checkpoint.format.manifest import MODEL_PREFIX
from distroml.runtime.training.checkpointing.checkpointer import read_checkpoint
from distroml.spec import JobSpec, convert_spec
from tests.runtime.training.generated import files, optimizers, plain, program
from tests.runtime.training.generated.job import LOCAL, VARIABLE, Job
from tests.runtime.training.generated.order import SEED, order_of
from tests.runtime.training.generated.plain import Result
from tests.runtime.training.generated.refusals import cause_of
from tests.runtime.training.generated.stateful import WITHOUT_RULE
from tests.runtime.training.strategies.harness import Kill, Played, RankFailed, play
from tests.runtime.worker.agent_stub import AgentStub

SHARE = 1e-3
"""By how much of what training has changed in it a tensor may differ."""
ROUNDING = 2e-5
"""By how much of its size a number or a tensor may differ."""
NUDGE, NUDGE_FACTOR = 2e-7, 20
"""A job may differ by so many times what a nudge to its first weights does to the plain loop."""
EARLIER_STEPS = 2
MEASURED = ("second", "targets", "eval_loss")


@dataclass(frozen=True)
class Verdict:
    job: Job
    outcome: str
    """right, refused or fault"""
    kind: str
    """What it was compared with, why it was refused, or the kind of fault."""
    detail: str = ""


class Ended(Exception):
    """The run of a job, which may be an earlier one, ended with an error."""

    def __init__(self, job: Job, error: str, story: str) -> None:
        self.job, self.error, self.story = job, error, story


def try_job(agent: AgentStub, job: Job) -> Verdict:
    try:
        with tempfile.TemporaryDirectory(dir=agent.directory) as directory:
            file = job.file and files.FILES[job.file](files.pretrained(job), Path(directory))
            return _judged(agent, job, str(file))
    finally:
        agent.wait_exit(list(agent.workers.values()))
        for worker in agent.workers.values():
            Path(worker.plan.log_path).unlink(missing_ok=True)
        agent.workers.clear()
        shutil.rmtree(agent.store_dir / "job", ignore_errors=True)


def _judged(agent: AgentStub, job: Job, file: str) -> Verdict:
    try:
        earlier = _run(agent, _earlier(job), file) if job.earlier else None
        calm = _run(agent, job, file, earlier)
    except Ended as ended:
        if cause := cause_of(ended.job, ended.error):
            return Verdict(job, "refused", cause, ended.error)
        return Verdict(job, "fault", _without_names(ended.error), ended.story)
    found = _result(agent, calm, earlier)
    try:
        oracle, differences = _compared(agent, job, file, found)
        if differences:
            kind = "weights" if differences[0].startswith("'") else differences[0].split()[0]
            return Verdict(job, "fault", f"{kind} not {oracle}", "\n".join(differences))
        disturbed = _run(agent, job, file, earlier, is_disturbed=True) if job.is_disturbed else calm
    except Ended as ended:
        which = "disturbed" if ended.job is job else "as data_parallel"
        return Verdict(job, "fault", f"{which}: {_without_names(ended.error)}", ended.story)
    if alarms := _alarms(agent, calm) + _alarms(agent, disturbed):
        return Verdict(job, "fault", "false alarm", "\n".join(alarms))
    if disturbed.digest != calm.digest:
        differences = _differences(job, found, _result(agent, disturbed))
        return Verdict(job, "fault", "disturbed: other bits", "\n".join(differences))
    return Verdict(job, "right", oracle)


def _alarms(agent: AgentStub, played: Played) -> list[str]:
    rank = played.ranks[0]
    ends = [line for line in agent.log(rank).splitlines() if "audits end" in line]
    kinds = (FailureKind.MISCALCULATION, FailureKind.NOT_FINITE)
    return [one.reason for one in rank.anomalies if one.kind in kinds] + ends


def _compared(agent: AgentStub, job: Job, file: str, found: Result) -> tuple[str, list[str]]:
    """The best thing that there is to compare a result with, and the differences."""
    moves_anyway = job.optimizer != "sgd" or job.penalty
    is_open = moves_anyway and plain.has_step_without_targets(job, order_of(job))
    if not _depends_on_cutting(job) and not is_open:
        return "as the plain loop", _against_plain(job, found)
    if not _has_twin(job):
        return "finite", _differences(job, found, found)
    twin = _run(agent, replace(job, strategy="data_parallel", options={}), file)
    return "as data_parallel", _differences(job, found, _result(agent, twin))


def _earlier(job: Job) -> Job:
    blocks = tuple(block.removesuffix("/checkpoint_wrapper") for block in job.blocks)
    return replace(job, strategy=job.earlier, options={}, blocks=blocks, steps=EARLIER_STEPS)


def _depends_on_cutting(job: Job) -> bool:
    """Whether it cannot be what one process computes with whole batches."""
    is_alone = job.workers == 1 or job.strategy in LOCAL
    return bool(
        "dropout" in job.layers
        or (job.layers & WITHOUT_RULE and job.accumulate > 1 and is_alone)
        or job.precision != "fp32"
        or job.compression != "none"
        or ("batch_norm" in job.layers and job.workers * job.accumulate > 1)
        or (job.strategy in LOCAL and job.layers & {"tally", "tally_in_dict", "observed"})
    )


def _has_twin(job: Job) -> bool:
    """Whether the manual promises it the result of ``data_parallel``."""
    if job.strategy in ("data_parallel", *LOCAL) or job.options.get("max_staleness"):
        return False
    if job.compression != "none":
        return False
    return job.precision == "fp32" or job.strategy in ("zero", "fsdp", "hsdp")


def _spec(job: Job, start: dict[str, str] | None, *, audits: bool) -> JobSpec:
    shrinks = job.ranks or (job.kill and not job.kill.replace)
    knobs: dict[str, Any] = {"batch_size": job.batch_size, "accumulate": job.accumulate}
    if job.clip == "of_spec":
        knobs["clip_norm"] = program.CLIP_NORM
    if job.optimizer == "of_spec":
        knobs |= {"optimizer": "sgd", "momentum": 0.5}
        knobs |= {"lr": optimizers.RATE, "weight_decay": optimizers.DECAY}
    return convert_spec(
        {
            "entrypoint": f"{__package__}.adapter:Adapter",
            "seed": SEED,
            "steps": job.steps,
            "precision": job.precision,
            "compression": job.compression,
            "evaluate_every_n_steps": job.steps,
            "distributed": {"strategy": job.strategy, **job.options},
            "resources": {"workers": job.workers, "min_workers": 1 if shrinks else job.workers},
            "hyperparameters": knobs,
            "checkpointing": {"every_n_steps": 2 if job.kill else job.steps},
            "init_from": start,
            "health": {"audit_every_n_steps": 1} if audits else {},
        }
    )


def _run(
    agent: AgentStub,
    job: Job,
    file: str,
    earlier: Played | None = None,
    *,
    is_disturbed: bool = False,
) -> Played:
    ranks, events = job.workers, []
    if is_disturbed:
        ranks = job.ranks or job.workers
        if kill := job.kill:
            events.append(Kill(kill.who, kill.step, kill.exchange, kill.replace, bereft=True))
    start = {"job": "earlier"} if earlier else {"file": file} if file else None
    checkpoint = earlier and earlier.checkpoint
    before, environment = set(agent.workers), agent.env
    agent.env = environment | {VARIABLE: job.text()}
    try:
        spec = _spec(job, start, audits=is_disturbed and job.audits)
        return play(agent, spec, *events, nodes="abcd"[:ranks], checkpoint=checkpoint)
    except RankFailed as failed:
        failures = [
            w.failure for key, w in agent.workers.items() if key not in before and w.failure
        ]
        first = min(failures, key=lambda one: (one.collateral, one.at))
        raise Ended(job, first.error, first.traceback) from failed
    except AssertionError as error:
        raise Ended(job, f"no end: {str(error).partition(chr(10))[0]}", str(error)) from error
    finally:
        agent.env = environment


def _result(agent: AgentStub, played: Played, earlier: Played | None = None) -> Result:
    assert played.checkpoint is not None
    assert played.checkpoint.step == played.outcome.step
    _, blob = read_checkpoint(agent.store, played.checkpoint)
    weights = {
        name.removeprefix(MODEL_PREFIX): tensor
        for name, tensor in blob.tensors.items()
        if name.startswith(MODEL_PREFIX)
    }
    losses = (earlier.ranks[0].series("loss") if earlier else {}) | played.ranks[0].series("loss")
    numbers = {f"loss {step}": loss for step, loss in losses.items()}
    measured = {k: v for k, v in played.outcome.metrics.items() if k in MEASURED}
    return Result(weights, numbers | measured)


def _against_plain(job: Job, found: Result) -> list[str]:
    order = order_of(job)
    expected = plain.train(job, order)
    return _differences(job, found, expected) and _differences(
        job, found, expected, plain.train(job, order, NUDGE)
    )


def _differences(
    job: Job, found: Result, expected: Result, nudged: Result | None = None
) -> list[str]:
    """What differs by more than rounding, or is not finite."""
    first, nudged, told = plain.first_weights(job), nudged or expected, []
    for name, tensor in expected.weights.items():
        if name.endswith("_extra_state"):
            continue  # it is stored among the values, and shows in the loss
        if name not in found.weights or found.weights[name].shape != tensor.shape:
            told.append(f"'{name}' is missing, or has another shape")
            continue
        off, change = _distance(found.weights[name], tensor), _distance(first[name], tensor)
        change = change if math.isfinite(change) else 0.0  # an observer begins at infinity
        allowed = SHARE * change + ROUNDING * float(tensor.double().norm())
        if not off <= allowed + NUDGE_FACTOR * _distance(nudged.weights[name], tensor):
            told.append(f"'{name}' is {off:.3g} off, and has changed by {change:.3g}")
    for name, number in expected.numbers.items():
        got = found.numbers.get(name, torch.nan)
        allowed = ROUNDING * (1 + abs(number)) + NUDGE_FACTOR * abs(nudged.numbers[name] - number)
        if not abs(got - number) <= allowed:
            told.append(f"{name} is {got:.6g}, not {number:.6g}")
    return told


def _distance(one: Tensor, other: Tensor) -> float:
    return float((one.double() - other.double()).norm())


def _without_names(error: str) -> str:
    """An error without what differs between jobs that have the same fault."""
    return re.sub(r"'[^' ]*'|\d+", "…", error.partition("\n")[0])[:110]
