"""Records of a node's GPUs, identified by UUID, and of their health."""

from __future__ import annotations

from enum import StrEnum
from typing import Final

from msgspec import Struct

MAX_GPUS: Final = 64
"""The maximum number of GPUs per node. MIG splits each of eight GPUs into up to seven instances."""


class GpuState(StrEnum):
    """The health of a GPU, as recorded in the replicated state."""

    HEALTHY = "HEALTHY"
    SUSPECT = "SUSPECT"
    """The GPU gets no worker until it has passed a probe."""
    QUARANTINED = "QUARANTINED"
    """The GPU gets no worker until an operator undrains it."""


class GpuDevice(Struct, frozen=True, gc=False, kw_only=True):
    """The static properties of a GPU or MIG instance, as the driver reports them."""

    uuid: str
    index: int
    """The index that ``nvidia-smi`` shows. It can change when the host restarts."""
    model: str
    memory_bytes: int
    mig: bool = False
    """Whether this is a MIG instance, which NCCL cannot connect to others."""
    links: tuple[int, ...] = ()
    """The indexes of the GPUs that it reaches over NVLink."""


class Gpu(Struct, frozen=True, gc=False, kw_only=True):
    """A GPU with its health and availability."""

    device: GpuDevice
    state: GpuState = GpuState.HEALTHY
    drained: bool = False
    """Whether an operator has taken the GPU out of use, regardless of its state."""
    reason: str = ""
    changed_at: float = 0.0
    job_id: str = ""
    """The job under which it became suspect or was quarantined. Never shown: it may be another project's."""
    missing: bool = False
    """Whether the node no longer finds the GPU. The record is retained so that the GPU stays out of use if it returns.
    """

    @property
    def uuid(self) -> str:
        return self.device.uuid

    @property
    def is_usable(self) -> bool:
        """Whether the GPU may be assigned to a worker."""
        return self.state is GpuState.HEALTHY and not self.drained and not self.missing


class GpuSample(Struct, frozen=True, gc=False, kw_only=True):
    """The latest measurements of one GPU. A field is None if the driver does not report it."""

    uuid: str
    utilization_percent: int | None = None
    memory_used_bytes: int | None = None
    ecc_errors: int | None = None
    """The number of uncorrectable ECC errors since the driver was loaded or the GPU was reset."""
    lost: bool = False
    """Whether the driver can no longer reach the GPU."""
    recovery_action: str = ""
    """The action that the driver recommends, such as ``Reset``, ``Reboot`` or ``Drain and Reset``, or empty."""
    memory_busy_percent: int | None = None
    """The share of the time in which its memory was read or written. A kernel that only waits leaves that at 0."""


class GpuReadings(Struct, frozen=True, gc=False, kw_only=True):
    """The result of a node's latest query of its GPU driver. It is sent in reports and never enters the log."""

    sequence: int = 0
    """Counts the queries of the node's process."""
    driver_version: str = ""
    cuda_version: str = ""
    """The newest CUDA version that the driver supports."""
    samples: tuple[GpuSample, ...] = ()
    problem: str = ""
    """Why the query failed. There are then samples only of GPUs that it named as lost."""
    hangs: bool = False
    """Whether the query hung, in which case a new process that opens a GPU would probably hang too."""
    misfit: str = ""
    """Why the node's torch cannot use its GPUs, and how to fix that."""
    breaks_nccl: bool = False
    """Whether NVML lists a GPU that it cannot open.

    NCCL opens all GPUs, so it then fails to initialize in any new process on this host.
    """

    def sample(self, uuid: str) -> GpuSample | None:
        return next((sample for sample in self.samples if sample.uuid == uuid), None)


def short_uuid(uuid: str) -> str:
    """Abbreviate a GPU's UUID for display. MIG ids of old drivers differ only at the end, so they are returned in full."""
    return uuid if "/" in uuid else uuid[: len("GPU-01234567")]
