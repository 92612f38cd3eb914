"""Commands about the GPUs of nodes."""

from __future__ import annotations

from distroml.model.commands.base import Command, Requested
from distroml.model.nodes.gpus import GpuDevice, GpuState


class RegisterGpus(Command, frozen=True, gc=False, kw_only=True):
    """Register all GPUs that a node's agent has found. GPUs that are already known keep their state."""

    node: str
    incarnation: int
    devices: tuple[GpuDevice, ...]


class SetGpuState(Requested, frozen=True, gc=False, kw_only=True):
    """Change a GPU's health, or drain or undrain it. None leaves a field as it is."""

    node: str
    uuid: str
    reason: str
    state: GpuState | None = None
    drained: bool | None = None


GpuCommand = RegisterGpus | SetGpuState
