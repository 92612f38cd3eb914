"""A job's GPU requirements, and the selection of matching GPUs on one node."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from msgspec import Struct
from msgspec.structs import replace

from distroml.model import Job
from distroml.model.nodes.gpus import Gpu, GpuDevice
from distroml.spec.gpus import VISIBLE_GPUS, is_model


class GpuNeed(Struct, frozen=True, kw_only=True):
    """The constraints on which GPUs a job's workers can use."""

    words: str = ""
    """The job's ``resources.gpu_model`` pattern."""
    model: str = ""
    """The exact model required; empty if it is not fixed yet."""
    whole: bool = False
    """Whether NCCL is needed, which excludes MIG instances and nodes that have lost a GPU."""
    kept: frozenset[str] = frozenset()
    """Otherwise unusable GPUs that the job's survivors may use until they can transfer their state."""
    faulty: tuple[str, ...] = ()
    """The GPUs that are set aside for this job."""

    def suits(self, device: GpuDevice) -> bool:
        if (self.whole and device.mig) or self.model not in ("", device.model):
            return False
        return not self.words or is_model(self.words, device.model)

    def may_have(self, gpu: Gpu) -> bool:
        is_usable = gpu.is_usable and gpu.uuid not in self.faulty
        return (is_usable or gpu.uuid in self.kept) and self.suits(gpu.device)


def need_of(job: Job) -> GpuNeed | None:
    """Return a job's GPU requirements, or None if the scheduler does not assign its GPUs."""
    if not job.spec.is_given_gpus:
        return None
    resources = job.spec.resources
    return GpuNeed(
        words=resources.gpu_model,
        model=job.gpu_model,
        whole=resources.workers > 1,
        faulty=job.health.faulty_gpus,
    )


def names_of(job: Job) -> tuple[str, ...]:
    """Return the GPU indices or UUIDs that a job selects through its own environment variable."""
    text = str(job.spec.env.get(VISIBLE_GPUS, ""))
    return tuple(name.strip() for name in text.split(",")) if text else ()


def named(gpus: Iterable[Gpu], names: Collection[str]) -> list[str]:
    """Return the UUIDs of the GPUs that ``names`` selects by index or UUID prefix."""
    prefixes = tuple(name for name in names if name.startswith(("GPU-", "MIG-")))
    return [
        gpu.uuid for gpu in gpus if str(gpu.device.index) in names or gpu.uuid.startswith(prefixes)
    ]


class GpuPool(Struct, frozen=True, kw_only=True):
    """One node's GPUs, and which of them are busy or reserved, during a scheduling pass."""

    gpus: tuple[Gpu, ...] = ()
    busy: frozenset[str] = frozenset()
    reserved: frozenset[str] = frozenset()
    """GPUs held by survivors and spares. They count as free, but are assigned last."""
    breaks_nccl: bool = False
    """Whether new processes on the node cannot initialize NCCL; see ``GpuReadings``."""

    def is_closed_to(self, need: GpuNeed) -> bool:
        """Return whether ``need`` requires NCCL but new processes on this node cannot initialize it."""
        return self.breaks_nccl and need.whole

    def suitable(self, need: GpuNeed) -> list[Gpu]:
        if self.is_closed_to(need):
            return [gpu for gpu in self.gpus if gpu.uuid in need.kept and need.may_have(gpu)]
        return [gpu for gpu in self.gpus if need.may_have(gpu)]

    def free(self, need: GpuNeed) -> list[GpuDevice]:
        return [gpu.device for gpu in self.suitable(need) if gpu.uuid not in self.busy]

    def without(self, uuids: Iterable[str]) -> GpuPool:
        return replace(self, busy=self.busy.union(uuids))

    def choose(self, need: GpuNeed, count: int, beside: Collection[str] = ()) -> list[str]:
        """Choose ``count`` free GPUs that are well connected to each other and to those in ``beside``.

        Each pick has the most NVLinks to the GPUs chosen so far. A group starts in the smallest linked island that fits
        it, so that large islands stay whole. Enough GPUs must be free.
        """
        candidates = [device for device in self.free(need) if device.uuid not in beside]
        group = {gpu.device.index for gpu in self.gpus if gpu.uuid in beside}
        chosen: list[str] = []

        def order(device: GpuDevice) -> tuple[bool, int, bool, int, int]:
            island = 1 + len({other.index for other in candidates}.intersection(device.links))
            missing = count - len(chosen)
            return (
                device.uuid in self.reserved,
                -len(group.intersection(device.links)),
                island < missing,
                abs(island - missing),
                device.index,
            )

        for _ in range(count):
            best = min(candidates, key=order)
            candidates.remove(best)
            group.add(best.index)
            chosen.append(best.uuid)
        return chosen
