"""GPU capacity calculations for choosing which jobs to preempt."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from msgspec import Struct
from msgspec.structs import replace

from distroml.consensus.accounting.usage import takes_gpus
from distroml.model import Job
from distroml.model.nodes.locations import Domain


class GpuRoom(Struct, frozen=True):
    """The free slots and GPUs available to one job, by node.

    A rank needs its slot and GPU on the same node, so neither can be summed separately.
    """

    slots: dict[str, int]
    """The number of free slots on each node."""
    suitable: dict[str, frozenset[str]]
    """The UUIDs of the suitable GPUs on each node whose GPUs are known."""
    gpus: dict[str, int]
    """The number of free suitable GPUs on each node."""
    domains: dict[str, Domain] = {}
    """Each node's domain, if the job is limited to ``most`` ranks per domain."""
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
        """Count, by node, the suitable GPUs that preempting ``job`` would free."""
        return Counter(node for node, uuid in _places(job) if self._counts(job, node, uuid))

    def changed(self, job: Job, sign: int) -> GpuRoom:
        """Return the capacity after releasing (``sign`` 1) or restoring (-1) a job's allocation."""
        slots, gpus = Counter(node for node, _ in _places(job)), self.gpus_of(job)
        return replace(
            self,
            slots={node: free + sign * slots[node] for node, free in self.slots.items()},
            gpus={node: free + sign * gpus[node] for node, free in self.gpus.items()},
        )

    def _counts(self, job: Job, node: str, uuid: str) -> bool:
        if node not in self.suitable:
            return node in self.slots
        # A rank that chose its own GPU is assumed to have a suitable one.
        return uuid in self.suitable[node] if uuid else takes_gpus(job.spec)


def _places(job: Job) -> Iterator[tuple[str, str]]:
    if (generation := job.generation) is not None:
        yield from ((member.node, generation.gpu_of(member)) for member in generation.members)
