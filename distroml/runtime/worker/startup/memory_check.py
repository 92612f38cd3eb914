"""Checks that a model fits into memory before its weights are loaded, and explains out-of-memory errors."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress

import torch
from torch import nn

from distroml.common.host.capacity import capacity, meminfo
from distroml.common.text.shortening import shortened
from distroml.errors import InvalidSpec
from distroml.model.jobs.owners import owners_in_order
from distroml.model.layout.fit import Estimate, Kind, Memory
from distroml.model.layout.footprint import Load
from distroml.model.layout.placement import layout_of
from distroml.runtime.control.memory_notes import MemoryNote
from distroml.runtime.control.messages import Join, WorkerPlan
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.runtime.training.communication.device import CPU
from distroml.runtime.training.frameworks.arrays.bridge import Bridge
from distroml.runtime.worker.startup.model_size import certain_size, likely_size

LOGGED_SHARE = 0.05
"""The share of a memory that the state must fill for the estimate to be logged."""
QUOTED_ERROR_BYTES = 350
"""The limit on the quoted allocator message, which leaves room for the estimate in a job's failure reason."""
_GPU_IS_FULL = re.compile(r"^OutOfMemoryError|(CUDA|HIP)( error:)? out of memory|ALLOC_FAILED")
_HOST_IS_FULL = re.compile(r"^MemoryError|can't allocate memory|Cannot allocate memory")


class MemoryCheck:
    """Estimates the host and GPU memory that one worker needs."""

    def __init__(self, plan: WorkerPlan) -> None:
        self._plan = plan
        self._fullest: dict[bool, Estimate] = {}
        """The tightest estimate for the GPU (key True) and for the host (key False)."""

    def check(self, adapter: FrameworkAdapter, model: nn.Module) -> None:
        """Estimate and log the memory needs of the first model that this worker builds.

        Raises:
            InvalidSpec: the model certainly does not fit.
        """
        if self._fullest or isinstance(adapter, Bridge):  # JAX and TensorFlow keep their own state
            return
        try:
            size = likely_size(adapter, model)
        except Exception:  # lazy, sparse and some subclassed parameters have no size
            return
        for memory in _memories(self._plan, adapter.device):
            estimate, of_gpu = Estimate(size, self._plan.spec, memory), memory.kind is Kind.GPU
            if self._is_hopeless(estimate, adapter, model):
                raise InvalidSpec(
                    f"The job would run out of memory. {estimate.describe()}", field="resources"
                )
            if estimate.share > (self._fullest[of_gpu].share if of_gpu in self._fullest else 0):
                self._fullest[of_gpu] = estimate
        for of_gpu, estimate in self._fullest.items():
            if estimate.share >= LOGGED_SHARE:
                say(MemoryNote(estimate.describe(), estimate.share > 1).line(of_gpu=of_gpu))

    def explain(self, error: str) -> str:
        """Append the memory estimate to ``error`` if it is an out-of-memory message."""
        for of_gpu, estimate in self._fullest.items():
            if (_GPU_IS_FULL if of_gpu else _HOST_IS_FULL).search(error):
                return f"{shortened(error, QUOTED_ERROR_BYTES).rstrip('.')}. {estimate.describe()}"
        return error

    def _is_hopeless(self, estimate: Estimate, adapter: FrameworkAdapter, model: nn.Module) -> bool:
        join, memory = self._plan.join, estimate.memory
        # A spare has no load yet, and a job that runs shrunk may have more ranks at its next try.
        if join is None or join.world_size < self._plan.spec.resources.workers:
            return False
        return (
            estimate.cannot_fit(estimate.model)  # first, since the certain size can take seconds
            and estimate.cannot_fit(certain_size(adapter, model))
            and not (memory.kind is Kind.GPU and _oversubscribes(adapter.device, memory.size_bytes))
        )


def _memories(plan: WorkerPlan, device: torch.device) -> Iterator[Memory]:
    """Yield the known memory limits of this worker: its GPU, its cgroup and its node."""
    own, *neighbours = _loads(plan)
    if device != CPU:
        properties = torch.get_device_module(device).get_device_properties(device)
        if gpu_bytes := getattr(properties, "total_memory", 0):
            yield Memory(Kind.GPU, gpu_bytes, (own,))
    allowed, machine = capacity(), meminfo()
    node_bytes, swap_bytes = allowed.memory_bytes, machine.get("SwapTotal", 0)
    if allowed.memory_group is not None and str(allowed.memory_group) in plan.cgroups:
        yield Memory(Kind.LIMIT, allowed.memory_bytes, (own,), swap_bytes)
        node_bytes = machine.get("MemTotal", 0)
    elif plan.cgroups:
        neighbours = []  # in a container the limit may be its own, under another path
    if node_bytes:
        yield Memory(Kind.NODE, node_bytes, (own, *neighbours), swap_bytes)


def _loads(plan: WorkerPlan) -> list[Load]:
    """Return how many logical shards and state pieces each rank on this node holds, starting with this rank.

    A spare assumes that it is rank 0 and alone on its node.
    """
    spec, workers = plan.spec, plan.spec.resources.workers
    join = plan.join or Join(
        generation=0, rank=0, local_rank=0, world_size=workers, checkpoint=None
    )
    nodes = join.nodes or tuple(map(str, range(join.world_size)))
    layout = layout_of(spec, nodes, join.owners, join.rank_locations)
    shards = Counter(join.owners or owners_in_order(workers, join.world_size))
    local = [rank for rank, node in enumerate(nodes) if node == nodes[join.rank]]
    return [
        Load(shards[rank], len(layout.held_by(rank)), shares_host=1 < len(local) == len(nodes))
        for rank in sorted(local, key=lambda rank: rank != join.rank)
    ]


def _oversubscribes(device: torch.device, size_bytes: int) -> bool:
    """Find out whether the allocator gives more than the GPU has, as one with managed memory does."""
    with suppress(RuntimeError):
        torch.empty(size_bytes + 1, dtype=torch.uint8, device=device)
        return True
    return False
