"""Decides which of a script's collectives go from GPU to GPU, and which pass through host memory."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol, cast

import torch
import torch.distributed as c10d
from torch import Tensor

from distroml.runtime.script.inside.restore.replay.channel import Channel
from distroml.runtime.script.inside.restore.replay.recovery.holdings import WORLD
from distroml.runtime.script.inside.restore.replay.session import session
from distroml.runtime.training.communication.device import vendor
from distroml.runtime.training.state.values.tensor_bytes import why_not_storable

MAX_HOST_BYTES = 2**20
"""The result size up to which a collective stays on the host, where it needs no confirmation and no connected GPUs."""


class ScriptGroup(Protocol):
    """A process group whose collectives run in a channel."""

    channel: Channel


def on_gpu(group: ScriptGroup, tensors: Sequence[Tensor], copies: int = 1) -> Tensor | None:
    """Return a collective's tensor, flat and on its GPU, or None if it should pass through host memory.

    Args:
        copies: the size of the result, in multiples of the tensor's.
    """
    if not isinstance(tensors, list):  # another overload
        return None
    (tensor,) = tensors
    if tensor.is_cpu or why_not_storable(tensor) or copies * tensor.nbytes <= MAX_HOST_BYTES:
        return None
    if tensor.is_conj() or tensor.is_neg() or why_through_host(group, {tensor.device}):
        return None
    choose_gpu(group, tensor.device)
    return tensor.data.contiguous().view(-1)  # autograd must not see the writes of a broadcast


def choose_gpu(group: ScriptGroup, device: torch.device) -> None:
    """Make ``device`` the GPU that this rank connects, both for collectives and in a recovery."""
    assert session.member is not None
    group.channel.device = session.member.holdings.gpu.device = device


def why_through_host(group: ScriptGroup, devices: set[torch.device]) -> str:
    """Return why tensors on ``devices`` cannot go from GPU to GPU; empty if they can."""
    if len(devices) > 1 or group.channel.device not in (None, *devices):
        return "this process trains on several devices"
    (device,) = devices
    if not vendor(device).is_nonblocking:
        return f"the collectives of {vendor(device).name}'s GPUs may not survive a lost rank"
    backend = c10d.get_default_backend_for_device(device)
    configured = c10d.get_backend_config(cast(c10d.ProcessGroup, group))
    if f"{device.type}:{backend}" not in configured.split(","):
        return f"the script's backend is not {backend}"
    return "" if group.channel.name == WORLD else "DDP does not use the default process group"
