"""Decides whether a job's state fits a memory, and finds settings with which it would."""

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
"""How much of a memory an advised setting may fill. The rest is for activations."""
LORA_SHARE: Final = 0.005
"""The assumed size of a LoRA beside its model. One of rank 8 on all layers of a 7B model has 0.003."""


class Kind(StrEnum):
    """Whose memory it is, in the words of a message.

    Only the last may contain "node": the coordinator tries other nodes for a refusal that does.
    """

    GPU = "its GPU has"
    LIMIT = "its memory limit is"
    NODE = "the node has"


@dataclass(frozen=True)
class Memory:
    """A memory, and the ranks that share it."""

    kind: Kind
    size_bytes: int
    loads: tuple[Load, ...]
    swap_bytes: int = 0


@dataclass(frozen=True)
class Estimate:
    """What a job needs of one memory."""

    model: ModelSize
    spec: JobSpec
    memory: Memory

    @property
    def terms(self) -> Counter[str]:
        """Bytes by purpose, of all ranks that share the memory."""
        footprint = on_device if self.memory.kind is Kind.GPU else on_host
        terms = Counter(dict.fromkeys(PURPOSES, 0))
        for load in self.memory.loads:
            for name, size_bytes in footprint(self.model, self.spec, load):
                terms[name] += int(size_bytes)
        return +terms

    @property
    def share(self) -> float:
        """How much of the memory it fills; above 1 it probably does not fit."""
        return self.terms.total() / self.memory.size_bytes

    def cannot_fit(self, certain: ModelSize) -> bool:
        """Whether even a lower bound exceeds the memory, given the part of the model that is ``certain`` to need some."""
        memory = self.memory
        if self._is_beside_gpu:
            return False
        least = sum(least_bytes(certain, self.spec, load) for load in memory.loads)
        return least > memory.size_bytes + memory.swap_bytes

    def describe(self) -> str:
        """Give the sum, and what would lower it, in sentences."""
        memory, terms, ranks = self.memory, self.terms, len(self.memory.loads)
        who = "a worker needs" if ranks == 1 else f"{ranks} workers on one node need"
        parts = " + ".join(f"{size(size_bytes)} {name}" for name, size_bytes in terms.items())
        return (
            f"With {self.spec.distributed.kind} on {counted(self.spec.resources.workers, 'worker')}, {who} about "
            f"{size(terms.total())} before activations ({parts}), and {memory.kind} {size(memory.size_bytes)}. {self._advice()}"
        )

    def alternatives(self) -> dict[str, Estimate]:
        """Find settings that would fit: on as many workers, on more, and with a LoRA. The keys have the fields to set."""
        workers = self.spec.resources.workers
        same = dict(self._first_that_fits(self._strategies(workers)))
        is_protected = any(found.spec.distributed.copies > 1 for found in same.values())
        more = {} if is_protected else dict(self._first_that_fits(self._more_workers()))
        return same | more | dict(self._first_that_fits(self._with_lora()))

    @property
    def _is_beside_gpu(self) -> bool:
        """Whether it is the host memory of a job on GPUs, which holds only copies."""
        return self.spec.backend == "nccl" and self.memory.kind is not Kind.GPU

    def _advice(self) -> str:
        if self._is_beside_gpu:
            return "Data loaders need more. With more workers, each writes a smaller part of a checkpoint."
        if self.share <= ADVISED_SHARE:
            if self.spec.huggingface is None:
                return (
                    "For fewer activations, raise hyperparameters.accumulate or lower batch_size."
                )
            return "For fewer activations, set activation_checkpointing or lower per_device_train_batch_size in huggingface.args."
        settings = [
            f"{fields} ({size(found.terms.total())})"
            for fields, found in self.alternatives().items()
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
        """List sharded strategies, beginning with those that give up least."""
        if workers == 1:
            return
        spec = replace(self.spec, resources=replace(self.spec.resources, workers=workers))
        fsdp = Distributed(strategy="fsdp", backend=spec.distributed.backend)
        options = {} if spec.param_dtype else {"strategy: zero": replace(fsdp, strategy="zero")}
        options["strategy: fsdp"] = fsdp
        if spec.hyperparameters.accumulate > 1:
            options["strategy: fsdp, reduction: fast"] = replace(fsdp, reduction="fast")
        options |= {f"{text}, copies: 1": replace(each, copies=1) for text, each in options.items()}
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
        model = dataclasses.replace(self.model, trained_bytes=trained_bytes)
        tuned = Estimate(model, self.spec, self.memory)
        if self.spec.distributed.kind not in ("tensor", "hybrid"):  # these cannot slice a LoRA
            yield "huggingface.lora: {r: 8}", tuned
        for fields, estimate in tuned._strategies(self.spec.resources.workers):
            yield f"huggingface.lora: {{r: 8}} with {fields}", estimate


_Settings = Iterator[tuple[str, Estimate]]
