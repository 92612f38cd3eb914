"""Estimates of whether a job's state fits in memory, and suggestions for settings that would fit."""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from msgspec.structs import replace

from distroml.common.text.quantities import counted
from distroml.common.text.sizes import size
from distroml.model.layout.footprint import (
    PURPOSES,
    Load,
    ModelSize,
    least_bytes,
    on_device,
    on_host,
)
from distroml.spec import MAX_WORKERS, Distributed, JobSpec

ADVISED_SHARE: Final = 0.8
"""The fraction of memory that a suggested setting may fill. The rest is for activations."""
LORA_SHARE: Final = 0.005
"""The assumed size of a LoRA adapter relative to its model. Rank 8 on all layers of a 7B model gives 0.003."""


class Kind(StrEnum):
    """The type of a memory budget. Each value is the phrase that describes it in a message.

    Only ``NODE`` may contain the word "node": the coordinator tries other nodes when an error message contains it.
    """

    GPU = "its GPU has"
    LIMIT = "its memory limit is"
    NODE = "the node has"


@dataclass(frozen=True)
class Memory:
    """A memory budget (a GPU, a worker's limit or a node) and the loads of the ranks that share it."""

    kind: Kind
    size_bytes: int
    loads: tuple[Load, ...]
    swap_bytes: int = 0


@dataclass(frozen=True)
class Estimate:
    """An estimate of how much of one memory budget a job needs."""

    model: ModelSize
    spec: JobSpec
    memory: Memory

    @property
    def terms(self) -> Counter[str]:
        """The estimated bytes by purpose, summed over all ranks that share the memory."""
        footprint = on_device if self.memory.kind is Kind.GPU else on_host
        terms = Counter(dict.fromkeys(PURPOSES, 0))
        for load in self.memory.loads:
            for name, size_bytes in footprint(self.model, self.spec, load):
                terms[name] += int(size_bytes)
        return +terms

    @property
    def share(self) -> float:
        """The fraction of the memory that the job needs. Above 1, the job probably does not fit."""
        return self.terms.total() / self.memory.size_bytes

    def cannot_fit(self, certain: ModelSize) -> bool:
        """Return whether even a lower bound on the job's memory use exceeds memory plus swap.

        ``certain`` is the part of the model that must be resident. The host memory of a GPU job is never checked.
        """
        memory = self.memory
        if self._is_host_memory_of_gpu_job:
            return False
        least = sum(least_bytes(certain, self.spec, load) for load in memory.loads)
        return least > memory.size_bytes + memory.swap_bytes

    def describe(self) -> str:
        """Return a message that itemizes the estimate and suggests how to lower it."""
        memory, terms, ranks = self.memory, self.terms, len(self.memory.loads)
        who = "a worker needs" if ranks == 1 else f"{ranks} workers on one node need"
        parts = " + ".join(f"{size(size_bytes)} {name}" for name, size_bytes in terms.items())
        return (
            f"With {self.spec.distributed.kind} on {counted(self.spec.resources.workers, 'worker')}, {who} about "
            f"{size(terms.total())} before activations ({parts}), and {memory.kind} {size(memory.size_bytes)}. {self._advice()}"
        )

    def alternatives(self) -> dict[str, Estimate]:
        """Return settings that would fit: with the same workers, with more workers, and with a LoRA adapter.

        Each key is a string that names the fields to set.
        """
        workers = self.spec.resources.workers
        same = dict(self._first_that_fits(self._strategies(workers)))
        is_protected = any(estimate.spec.distributed.copies > 1 for estimate in same.values())
        more = {} if is_protected else dict(self._first_that_fits(self._more_workers()))
        return same | more | dict(self._first_that_fits(self._with_lora()))

    @property
    def _is_host_memory_of_gpu_job(self) -> bool:
        """Whether this budget is the host memory of a GPU job, which holds only copies."""
        return self.spec.backend == "nccl" and self.memory.kind is not Kind.GPU

    def _advice(self) -> str:
        if self._is_host_memory_of_gpu_job:
            return "Data loaders need more. With more workers, each writes a smaller part of a checkpoint."
        if self.share <= ADVISED_SHARE:
            if self.spec.huggingface is None:
                return (
                    "For fewer activations, raise hyperparameters.accumulate or lower batch_size."
                )
            return "For fewer activations, set activation_checkpointing or lower per_device_train_batch_size in huggingface.args."
        settings = [
            f"{fields} ({size(estimate.terms.total())})"
            for fields, estimate in self.alternatives().items()
        ]
        if not settings:
            return "It needs more memory, or smaller layers."
        return f"This would fit: {'; or '.join(settings)}."

    @staticmethod
    def _first_that_fits(settings: _Settings) -> _Settings:
        for fields, estimate in settings:
            if estimate.share <= ADVISED_SHARE:
                yield fields, estimate
                return

    def _strategies(self, workers: int) -> _Settings:
        """Yield estimates for the sharded strategies, starting with those that have the fewest drawbacks."""
        if workers == 1:
            return
        spec = replace(self.spec, resources=replace(self.spec.resources, workers=workers))
        fsdp = Distributed(strategy="fsdp", backend=spec.distributed.backend)
        options = {} if spec.param_dtype else {"strategy: zero": replace(fsdp, strategy="zero")}
        options["strategy: fsdp"] = fsdp
        if spec.hyperparameters.accumulate > 1:
            options["strategy: fsdp, reduction: fast"] = replace(fsdp, reduction="fast")
        options |= {
            f"{text}, copies: 1": replace(option, copies=1) for text, option in options.items()
        }
        also = ", compression: none" if spec.compression.has_error_feedback else ""
        if any(load.shards > 1 for load in self.memory.loads):
            also += ", no resources.min_workers"
        for text, distributed in options.items():
            loads = (Load(pieces=distributed.copies),) * len(self.memory.loads)
            memory = dataclasses.replace(self.memory, loads=loads)
            estimate = Estimate(self.model, replace(spec, distributed=distributed), memory)
            yield f"distributed: {{{text}}}{also}", estimate

    def _more_workers(self) -> _Settings:
        workers = self.spec.resources.workers
        spread = f" at {len(self.memory.loads)} per node" if self.memory.kind is Kind.NODE else ""
        while (workers := 2 * workers) <= MAX_WORKERS:
            for fields, estimate in self._strategies(workers):
                if estimate.spec.distributed.copies > 1:
                    yield f"resources.workers: {workers}{spread} with {fields}", estimate

    def _with_lora(self) -> _Settings:
        section = self.spec.huggingface
        if section is None or section.lora is not None:
            return
        trained_bytes = int(LORA_SHARE * self.model.weight_bytes)
        frozen_bytes = self.model.weight_bytes if section.dtype == "float32" else 0
        model = dataclasses.replace(
            self.model,
            trained_bytes=trained_bytes,
            frozen_float32_bytes=frozen_bytes,
            untracked_bytes=trained_bytes,
        )
        tuned = Estimate(model, self.spec, self.memory)
        if self.spec.distributed.kind not in ("tensor", "hybrid"):  # these cannot slice a LoRA
            yield "huggingface.lora: {r: 8}", tuned
        for fields, estimate in tuned._strategies(self.spec.resources.workers):
            yield f"huggingface.lora: {{r: 8}} with {fields}", estimate


_Settings = Iterator[tuple[str, Estimate]]
