"""How many ranks with GPUs some nodes could take as running jobs go or stay; for ``preemption``."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from msgspec import Struct
from msgspec.structs import replace

from distroml.consensus.accounting.usage import takes_gpus
from distroml.model import Job
from distroml.model.nodes.locations import Domain


class GpuRoom(Struct, frozen=True):
    """A rank needs its slot and its GPU on one node, so neither may be summed by itself."""

    slots: dict[str, int]
    """Those that are free, by node."""
    suitable: dict[str, frozenset[str]]
    """By node, where they are known."""
    gpus: dict[str, int]
    """How many of those are free."""
    domains: dict[str, Domain] = {}
    """By node, for a job that may have only ``most`` ranks in each."""
    most: int = 0

    @property
    def ranks(self) -> int:
        pairs = self.slots.items()
        usable = {node: max(0, min(free, self.gpus.get(node, free))) for node, free in pairs}
        if not self.domains:
            return sum(usable.values())
        by_domain: Counter[Domain] = Counter()
        for node, count in usable.items():
            by_domain[self.domains[node]] += count
        return sum(min(self.most, count) for count in by_domain.values())

    def gpus_of(self, job: Job) -> Counter[str]:
        """How many of the suitable GPUs it would free, by node."""
        return Counter(node for node, uuid in _places(job) if self._counts(job, node, uuid))

    def changed(self, job: Job, sign: int) -> GpuRoom:
        """Once ``job`` has gone (1), or stays after all (-1)."""
        slots, gpus = Counter(node for node, _ in _places(job)), self.gpus_of(job)
        return replace(
            self,
            slots={node: free + sign * slots[node] for node, free in self.slots.items()},
            gpus={node: free + sign * gpus[node] for node, free in self.gpus.items()},
        )

    def _counts(self, job: Job, node: str, uuid: str) -> bool:
        if node not in self.suitable:
            return node in self.slots
        # A rank that has chosen its own is taken to have a suitable one.
        return uuid in self.suitable[node] if uuid else takes_gpus(job.spec)


def _places(job: Job) -> Iterator[tuple[str, str]]:
    if (generation := job.generation) is not None:
        yield from ((one.node, generation.gpu_of(one)) for one in generation.members)
