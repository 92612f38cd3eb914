"""The scheduler's view of one node: its slots, GPUs, location and connectivity."""

from __future__ import annotations

from msgspec import Struct
from msgspec.structs import replace

from distroml.model.nodes.locations import NOWHERE, Location
from distroml.runtime.control.protocol import FIRST_PROTOCOL
from distroml.runtime.coordinator.gpu_allocation.pools import GpuNeed, GpuPool


class Host(Struct, frozen=True, kw_only=True, gc=False):
    """A schedulable node with its free slots and GPUs."""

    node: str
    incarnation: int
    slots: int
    free: int
    ready: bool = True
    """Whether the node's forkserver is warm; otherwise starting a worker takes seconds."""
    closed: bool = False
    """Whether new workers are excluded, as on a drained node. Existing workers may stay."""
    worker_protocol: int = FIRST_PROTOCOL
    """The protocol version of the node's workers."""
    apart: tuple[str, ...] = ()
    """Nodes that this one's ranks cannot connect with (``reports.Reach``)."""
    gpus: GpuPool | None = None
    """The node's GPUs; None if they are unknown, in which case each slot is assumed to have one."""
    location: Location = NOWHERE
    node_rank: str = ""
    """The ``--node-rank`` of the node's launcher, if it has one."""

    def with_gpus(self, need: GpuNeed | None) -> Host:
        """Return the host limited to the slots that have a GPU matching ``need``."""
        if need is None or self.gpus is None:
            return self
        slots, free = len(self.gpus.suitable(need)), len(self.gpus.free(need))
        return replace(self, slots=min(self.slots, slots), free=min(self.free, free))

    def without(self, gpu: str) -> Host:
        """Return a copy with one slot taken, and ``gpu`` too unless it is empty."""
        gpus = self.gpus.without([gpu]) if gpu and self.gpus else self.gpus
        return replace(self, free=self.free - 1, gpus=gpus)
