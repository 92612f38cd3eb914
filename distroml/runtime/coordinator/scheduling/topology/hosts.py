"""The scheduler's view of one node: its slots, GPUs, location and connectivity."""

from __future__ import annotations

from msgspec import Struct
from msgspec.structs import replace

from distroml.model.nodes.locations import NOWHERE, Location
from distroml.runtime.control.protocol import FIRST_PROTOCOL
from distroml.runtime.coordinator.gpu_allocation.pools import GpuNeed, GpuPool


class Host(Struct, frozen=True, kw_only=True, gc=False):
    """A node that may get work, and what is free on it."""

    node: str
    incarnation: int
    slots: int
    free: int
    ready: bool = True
    """False while its forkserver is not warm: a start there takes seconds."""
    closed: bool = False
    """True while it is drained: existing workers may stay, but no new ones are placed."""
    worker_protocol: int = FIRST_PROTOCOL
    """Version of its workers."""
    apart: tuple[str, ...] = ()
    """Nodes that this one's ranks cannot connect with (``reports.Reach``)."""
    gpus: GpuPool | None = None
    """None: they are not known, and each slot is taken to have one."""
    location: Location = NOWHERE

    def with_gpus(self, need: GpuNeed | None) -> Host:
        """With only those slots that come with a GPU for such a job."""
        if need is None or self.gpus is None:
            return self
        slots, free = len(self.gpus.suitable(need)), len(self.gpus.free(need))
        return replace(self, slots=min(self.slots, slots), free=min(self.free, free))

    def without(self, gpu: str) -> Host:
        """Without a slot, and without ``gpu`` unless that is empty."""
        gpus = self.gpus.without([gpu]) if gpu and self.gpus else self.gpus
        return replace(self, free=self.free - 1, gpus=gpus)
