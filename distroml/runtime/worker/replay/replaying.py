"""Runs one replay: sets up the process like a worker, and runs the job's training loop up to the requested step."""

from __future__ import annotations

import os
import threading
from bisect import bisect_right
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from msgspec.structs import replace
from torch import Tensor

from distroml.common import step_ranges
from distroml.common.step_ranges import Ranges
from distroml.common.text.quantities import counted
from distroml.model.jobs.health import RunHealth
from distroml.model.jobs.job import refuses_nondeterminism
from distroml.runtime.checkpoint.format.manifest import MODEL_PREFIX
from distroml.runtime.control.messages import Join, MetricRecord, WorkerPlan
from distroml.runtime.control.replay_order import Order
from distroml.runtime.control.sockets import data_path, socket_path
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.control.worker_side.user_code import differing, loaded
from distroml.runtime.datasets.cache import address
from distroml.runtime.datasets.cache.server.listener import ChunkServer
from distroml.runtime.training.batches.registered import Registered
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.device import NCCL, usable_gpus
from distroml.runtime.training.recovery.rounding import this_platform
from distroml.runtime.training.state.initialization.spilled import spill_to
from distroml.runtime.training.state.train_state import TrainState
from distroml.runtime.training.step.attempt import intercept_train_step
from distroml.runtime.training.strategies.sharding.base import ShardedStrategy
from distroml.runtime.worker import program
from distroml.runtime.worker.first_checkpoint import first_checkpoint
from distroml.runtime.worker.prepared import Prepared, prepare
from distroml.runtime.worker.replay import exports
from distroml.runtime.worker.replay.alone import Digests, Hooks, NoAgent, ReplayRank
from distroml.runtime.worker.replay.datasets import OwnDatasets
from distroml.runtime.worker.replay.debugging import Debugger
from distroml.runtime.worker.replay.report import Computed, Finding
from distroml.runtime.worker.replay.tensors import flaw_in
from distroml.runtime.worker.replay.watching import Watch
from distroml.runtime.worker.startup.kernels import configure_torch, explaining_refusals
from distroml.spec import JobSpec
from distroml.spec.health import given_skips
from distroml.spec.scripts import variables_of

HOST = "127.0.0.1"
NODE = "this machine"
PROGRESS_S = 5.0


class Replay:
    """Recomputes a job's steps in this process. ``computed`` holds the observations, even after an error."""

    def __init__(self, order: Order, directory: Path, debugger: Debugger) -> None:
        self._order, self._directory, self._debugger = order, directory, debugger
        self.computed = Computed()
        self.has_begun = False
        """Whether ``train_step`` was called."""
        self._step = order.from_step

    def run(self) -> None:
        order, datasets = self._order, OwnDatasets(self._order)
        plan = self._plan(datasets)
        strict = refuses_nondeterminism(plan.spec, plan.arithmetic)
        configure_torch(plan.threads, is_strict=strict)
        spill_to(str(self._directory))
        os.environ.update(variables_of(plan.spec.env) | address.variables_of(plan))
        code = Path(order.code_dir) if order.code_dir else None
        program.start_in(code, str(plan.spec.env.get("PYTHONPATH", "")))
        program.run_as(plan.spec.entrypoint)
        link = NoAgent(self._take)
        with _serving(plan, datasets), self._telling(link), explaining_refusals(is_strict=strict):
            self._train(plan, self._join(), link)

    def _plan(self, datasets: OwnDatasets) -> WorkerPlan:
        inputs, spec = self._order.inputs, self._order.spec
        if spec.backend == NCCL and not usable_gpus():
            say("The job ran on GPUs. This machine has none, so its processor computes.")
            spec, self.computed.has_moved_to_cpu = _on_cpu(spec), True
        # Compute the requested step even if the job skipped it, since the user wants to inspect that batch.
        configured = given_skips(spec)
        skips = step_ranges.merged(configured, inputs.skips)
        self.computed.is_skipped = bool(step_ranges.range_of(skips, self._order.step))
        spec = replace(spec, health=replace(spec.health, skip_steps=self._others(configured)))
        begun = [use for use in inputs.platforms if use.first_step <= self._order.step]
        return WorkerPlan(
            job_id=inputs.job_id,
            run_id=inputs.run_id,
            worker=0,
            node=NODE,
            host=HOST,
            spec=spec,
            store_dir=str(self._directory / "store"),
            control_path=str(socket_path(self._directory)),
            log_path=str(self._directory / "log"),
            threads=begun[-1].platform.threads if begun else 1,
            run_dir=str(self._directory),
            datasets=datasets.pinned,
            arithmetic=inputs.arithmetic,
        )

    def _others(self, skips: Ranges) -> Ranges:
        """Return ``skips`` without the replayed step. Later ones remain, since a round of local steps runs to its end."""
        return step_ranges.without(skips, step_ranges.merged([self._order.step]))

    def _join(self) -> Join:
        start, store = self._order.start, self._directory / "store"
        return Join(
            generation=1,
            rank=0,
            local_rank=0,
            world_size=1,
            checkpoint=None if start is None else exports.as_checkpoint(start, store),
            weights_only=self._order.takes_weights_only,
            nodes=(NODE,),
            health=RunHealth(skips=self._others(self._order.inputs.skips)),
        )

    def _train(self, plan: WorkerPlan, join: Join, link: NoAgent) -> None:
        order, computed = self._order, self.computed
        prepared = prepare(plan, lambda: None, first_checkpoint(plan, join, link))
        computed.platform = this_platform(prepared.adapter.device)
        computed.changed_modules = sorted(differing([order.inputs.sources, loaded().sources]))
        group = RankGroup(join.generation, 0, 1, HOST, lambda key, value: None)
        digests = Digests(group, {export.step for export in order.compared})
        computed.digests = digests.by_step
        watch = Watch(
            order.step, self._debugger, partial(_in_dataset, prepared), partial(_weights, prepared)
        )
        intercept_train_step(watch)
        rank = ReplayRank(join, group, prepared, link, order.step, Hooks(watch.on_batches, digests))
        try:
            outcome = rank.outcome()
        finally:
            computed.is_skipped |= rank.was_skipped
            computed.finding, computed.returns_own_loss = watch.finding(), watch.returns_own_loss
            self.has_begun, computed.spoiled_after = watch.has_begun, watch.spoiled_after
        computed.digests[outcome.step] = outcome.state_digest
        if outcome.step < order.step:
            why = outcome.ended_early or "its data or its steps are used up"
            computed.error = f"step {outcome.step}: {why}."
        elif outcome.step == order.step and not (computed.finding and computed.finding.spoils_step):
            computed.finding = _after_update(prepared) or computed.finding

    def _take(self, record: MetricRecord) -> None:
        self._step = record.step
        if "step_time" in record.values and "loss" in record.values:  # not an evaluation's
            self.computed.losses[record.step] = record.values["loss"]

    @contextmanager
    def _telling(self, link: NoAgent) -> Iterator[None]:
        """Print the progress periodically, until a debugger takes over the terminal."""
        order, is_over = self._order, threading.Event()

        def tell() -> None:
            while not is_over.wait(PROGRESS_S) and not self._debugger.has_terminal:
                done, whole = self._step - order.from_step, order.step - order.from_step
                _, problem = link.data_waits.present()
                waits = f"; waiting for data: {problem}" if problem else ""
                say(f"{min(done, whole)} of {counted(whole, 'step')} done{waits}")

        for work in (tell, link.data_waits.listen):
            threading.Thread(target=work, daemon=True).start()
        try:
            yield
        finally:
            is_over.set()


@contextmanager
def _serving(plan: WorkerPlan, datasets: OwnDatasets) -> Iterator[None]:
    server = ChunkServer(data_path(plan.control_path), 0o600, datasets.handle)
    server.start()
    try:
        yield
    finally:
        server.stop()


def _on_cpu(spec: JobSpec) -> JobSpec:
    resources = replace(spec.resources, gpus_per_worker=0)
    return replace(spec, resources=resources, distributed=replace(spec.distributed, backend="gloo"))


def _in_dataset(prepared: Prepared, sample: int) -> tuple[str, int]:
    """Return the dataset name and index of a sample id. Ids run consecutively through the members of a mix."""
    if not isinstance(prepared.dataset, Registered):
        return "", sample
    mix = prepared.dataset.dataset
    member = bisect_right(mix.first_ids.tolist(), sample) - 1
    return mix.members[member].name, sample - int(mix.first_ids[member])


def _weights(prepared: Prepared, state: TrainState) -> list[Tensor]:
    strategy = prepared.strategy
    if isinstance(strategy, ShardedStrategy) and not strategy.keeps_whole_model:
        return [tensor for piece in strategy.pieces.held.values() for tensor in piece.values()]
    return [parameter for parameter in state.model.parameters() if parameter.requires_grad]


def _after_update(prepared: Prepared) -> Finding | None:
    run, strategy = prepared.run, prepared.strategy
    assert run is not None
    for blob in (run.blob(strategy), *strategy.owned(run.state)):
        for name, tensor in blob.tensors.items():
            flaw = flaw_in(tensor) if name.startswith(MODEL_PREFIX) else None
            if flaw is not None and not flaw.may_be_mask:
                weight = name.removeprefix(MODEL_PREFIX)
                layer = weight.rpartition(".")[0]
                return Finding(what="update", value=flaw.value, layer=layer, weight=weight)
    return None
