"""Runs a job on real workers, of today or of an earlier release, and collects what they computed and said."""

from __future__ import annotations

import re
import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from distroml.model import FIRST_ARITHMETIC, NEWEST_ARITHMETIC, Checkpoint
from distroml.model.jobs.incidents import SLOWNESS
from distroml.model.reports import WorkerFailure
from distroml.runtime.checkpoint.format.manifest import MODEL_PREFIX
from distroml.runtime.control.messages import AnomalyFound, Progress
from distroml.runtime.training.checkpointing.checkpointer import read_checkpoint
from distroml.spec import JobSpec, convert_spec
from tests.compat.versions import file_at, package_at
from tests.runtime.training.generated import files, optimizers, packaging, program
from tests.runtime.training.generated.job import ARITHMETICS, VARIABLE, Job
from tests.runtime.training.generated.order import SEED
from tests.runtime.training.generated.plain import Result
from tests.runtime.training.strategies.harness import Kill, Played, RankFailed, play
from tests.runtime.worker.agent_stub import AgentStub, StubWorker

TODAY = ""
MEASURED = ("second", "targets", "eval_loss")
CHECKS_OFF = {
    "audit_every_n_steps": 0,
    "repeat_not_finite": False,
    "compare_every_n_steps": 0,
    "slow_ranks": "off",
}
_WARNING = "distroml: warning: "
_CHECKS_END = "end for this run"
"""What every release says when its recomputation checks give up. Earlier ones call them audits."""
_WRAPPERS = re.compile(r"_checkpoint_wrapped_module\.|_orig_mod\.")
"""The first arithmetic has these in the names of weights."""


@dataclass(frozen=True)
class Run:
    """A run that has completed."""

    result: Result
    digest: str
    checkpoint: Checkpoint
    warnings: list[str]
    """What its workers said that they could not infer."""
    risks: list[str]
    """What its workers reported for the job's protection."""
    said_by_victims: list[str]
    """The warnings of workers that were killed, which therefore came before the kill."""
    alarms: list[str]
    """Why its health checks gave up."""


class Ended(Exception):
    """The run of a job, which may be an earlier one, ended with an error."""

    def __init__(self, job: Job, error: str, story: str) -> None:
        self.job, self.error, self.story = job, error, story


class _Agent(AgentStub):
    """Notes risks, and fails a run at an anomaly: no host errs here, and ranks may wait for a coordinator's response."""

    risks: set[str]

    def _take(self, worker: StubWorker, message: object) -> None:
        super()._take(worker, message)
        if isinstance(message, Progress) and message.state_risk:
            self.risks.add(message.state_risk.reason)
        # A rank can really be slow on a busy machine.
        if isinstance(message, AnomalyFound) and message.anomaly.kind not in SLOWNESS:
            kind, reason = message.anomaly.kind, message.anomaly.reason
            worker.failure = WorkerFailure(kind=kind, error="false alarm", traceback=reason, at=0)


class Runner:
    """Runs one job at a time. It starts an agent for each version when that is first needed.

    Args:
        tested: the release that takes the place of today's code, to show that an oracle finds its faults.
    """

    def __init__(self, directory: Path, tested: str = TODAY) -> None:
        self._directory, self._tested = directory, tested
        self._agents: dict[str, _Agent] = {}

    def close(self) -> None:
        for agent in self._agents.values():
            agent.close()

    def clear(self) -> None:
        """Delete the logs and checkpoints of all runs so far."""
        for agent in self._agents.values():
            agent.wait_exit(list(agent.workers.values()))
            for worker in agent.workers.values():
                Path(worker.plan.log_path).unlink(missing_ok=True)
            agent.workers.clear()
        shutil.rmtree(self._directory / "store" / "job", ignore_errors=True)

    def run(
        self,
        job: Job,
        earlier: Run | None = None,
        *,
        release: str = TODAY,
        arithmetic: int = NEWEST_ARITHMETIC,
        has_checks: bool = True,
        is_disturbed: bool = False,
    ) -> Run:
        """Run a job to its end, from the last checkpoint of ``earlier`` if that is given.

        Raises:
            Ended: it failed, or did not end in time.
        """
        release = release or self._tested
        agent, arithmetic = self._agent(release), ARITHMETICS.get(release, arithmetic)
        ranks, events, health = job.workers, [], {} if has_checks else CHECKS_OFF
        if is_disturbed:
            ranks = job.ranks or job.workers
            health = {"audit_every_n_steps": 1} if job.audits else health
            if kill := job.kill:
                events.append(Kill(kill.who, kill.step, kill.exchange, kill.replace, bereft=True))
        start = {"job": "earlier"} if earlier and job.earlier else self._file(job)
        spec = _spec(job, packaging.install(job, self._directory), start, health)
        agent.env, agent.arithmetic, agent.risks = {VARIABLE: job.text()}, arithmetic, set()
        before, checkpoint = len(agent.workers), earlier and earlier.checkpoint
        try:
            played = play(
                agent,
                spec,
                *events,
                nodes="abcd"[:ranks],
                checkpoint=checkpoint,
                has_tripwire=bool(events),
            )
        except RankFailed as failed:
            failures = [w.failure for w in list(agent.workers.values())[before:] if w.failure]
            first = min(failures, key=lambda one: (one.collateral, one.at))
            raise Ended(job, first.error, first.traceback) from failed
        except AssertionError as error:
            raise Ended(job, f"no end: {str(error).partition(chr(10))[0]}", str(error)) from error
        workers = list(agent.workers.values())[before:]
        assert played.checkpoint is not None
        return Run(
            _result(agent, played, earlier),
            played.digest,
            played.checkpoint,
            warnings=_lines(agent, workers, _WARNING) + (earlier.warnings if earlier else []),
            risks=sorted(agent.risks),
            said_by_victims=_lines(agent, [w for w in workers if not w.outcome], _WARNING),
            alarms=_lines(agent, workers, _CHECKS_END),
        )

    def _file(self, job: Job) -> dict[str, str] | None:
        if not job.file:
            return None
        shutil.rmtree(folder := self._directory / "pretrained", ignore_errors=True)
        folder.mkdir()
        return {"file": str(files.FILES[job.file](files.pretrained(job), folder))}

    def _agent(self, release: str) -> _Agent:
        if release not in self._agents:
            package = package_at(release) if release else None
            (folder := self._directory / (release or "today")).mkdir()
            (store := self._directory / "store").mkdir(exist_ok=True)
            (folder / "store").symlink_to(store)
            if release:  # the harness's entrypoint patches private names
                tripwire = file_at(release, "tests/runtime/worker/tripwire.py")
                (folder / "tripwire.py").write_bytes(tripwire)
            path = [folder, *packaging.search_path(self._directory)]
            self._agents[release] = _Agent(folder, python_path=path, release=package)
        return self._agents[release]


def _spec(
    job: Job, entrypoint: str, start: dict[str, str] | None, health: dict[str, Any]
) -> JobSpec:
    knobs: dict[str, Any] = {"batch_size": job.batch_size, "accumulate": job.accumulate}
    if job.clip == "of_spec":
        knobs["clip_norm"] = program.CLIP_NORM
    if job.optimizer == "of_spec":
        knobs |= {"optimizer": "sgd", "momentum": 0.5}
        knobs |= {"lr": optimizers.RATE, "weight_decay": optimizers.DECAY}
    return convert_spec(
        {
            "entrypoint": entrypoint,
            "seed": SEED,
            "steps": job.steps,
            "precision": job.precision,
            "compression": job.compression,
            "evaluate_every_n_steps": job.steps,
            "distributed": {"strategy": job.strategy, **job.options},
            "resources": {"workers": job.workers, "min_workers": 1 if job.shrinks else job.workers},
            "hyperparameters": knobs,
            "checkpointing": {"every_n_steps": 2 if job.kill else job.steps},
            "init_from": start,
            "health": health,
        }
    )


def _lines(agent: AgentStub, workers: list[StubWorker], words: str) -> list[str]:
    return sorted({line for w in workers for line in agent.log(w).splitlines() if words in line})


def _result(agent: AgentStub, played: Played, earlier: Run | None) -> Result:
    assert played.checkpoint is not None
    assert played.checkpoint.step == played.outcome.step
    _, blob = read_checkpoint(agent.store, played.checkpoint)
    weights = {
        name.removeprefix(MODEL_PREFIX): tensor.clone()
        for name, tensor in blob.tensors.items()
        if name.startswith(MODEL_PREFIX)
    }
    if agent.arithmetic == FIRST_ARITHMETIC:
        weights = {_WRAPPERS.sub("", name): tensor for name, tensor in weights.items()}
    before = earlier.result.numbers if earlier else {}
    losses = {name: loss for name, loss in before.items() if name not in MEASURED}
    losses |= {f"loss {step}": loss for step, loss in played.ranks[0].series("loss").items()}
    measured = {k: v for k, v in played.outcome.metrics.items() if k in MEASURED}
    return Result(weights, losses | measured)
