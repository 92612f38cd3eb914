"""The GPUs of a node, by identity."""

from __future__ import annotations

from enum import StrEnum
from typing import Final

from msgspec import Struct

GPU_LEVEL: Final = 11
"""From this level on, GPUs are in the log and the scheduler assigns them."""
MAX_GPUS: Final = 64
"""Of one node. MIG cuts each of eight GPUs into up to seven."""


class GpuState(StrEnum):
    """What the cluster has agreed about a GPU's health."""

    HEALTHY = "HEALTHY"
    SUSPECT = "SUSPECT"
    """It gets no worker until a probe has passed."""
    QUARANTINED = "QUARANTINED"
    """It gets no worker until an operator undrains it."""


class GpuDevice(Struct, frozen=True, gc=False, kw_only=True):
    """What the driver tells of a GPU, or of a MIG instance."""

    uuid: str
    index: int
    """As ``nvidia-smi`` counts; it can change when the host restarts."""
    model: str
    memory_bytes: int
    mig: bool = False
    """NCCL cannot connect such instances."""
    links: tuple[int, ...] = ()
    """The indexes of the GPUs that it reaches over NVLink."""


class Gpu(Struct, frozen=True, gc=False, kw_only=True):
    """A device, and whether it may be used."""

    device: GpuDevice
    state: GpuState = GpuState.HEALTHY
    drained: bool = False
    """An operator has taken it out, whatever its state."""
    reason: str = ""
    changed_at: float = 0.0
    job_id: str = ""
    """The job under which it became suspect or was quarantined. Never shown: it may be another project's."""

    @property
    def uuid(self) -> str:
        return self.device.uuid

    @property
    def is_usable(self) -> bool:
        """Whether it may be given to a worker."""
        return self.state is GpuState.HEALTHY and not self.drained
