"""Adapters whose small states travel in many parts, as large ones do."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any
from unittest import mock

import torch

from distroml.runtime.training.adapter.builtin.adapter import BuiltinAdapter
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.recovery import device_transfer, state_transfer
from distroml.runtime.training.recovery.striped_transfer import replicate
from distroml.runtime.worker import membership

PART_BYTES = 8192
_advance, _Landing = device_transfer._Messages.advance, state_transfer.ReceiveBuffers
_on_transfer, _allocate = membership.Membership._on_transfer, state_transfer._allocate_with_fallback


class InParts(BuiltinAdapter):
    """Logs the size of each message between GPUs, and how much of each arriving state is in host memory."""

    def init_distributed(self, plan: Any) -> None:
        device_transfer.DEVICE_ROUND_BYTES, membership.TRANSFER_REPORT_S = PART_BYTES, 0.0
        device_transfer._Messages.advance, state_transfer.ReceiveBuffers = (
            _logged_message,
            _logged_landing,
        )


class CutOff(InParts):
    """In the second generation, a link fails after the first part."""

    def init_distributed(self, plan: Any) -> None:
        super().init_distributed(plan)
        membership.Membership._on_transfer = _cutting


class Crowded(InParts):
    """Its GPU has no room for a second state."""

    def init_distributed(self, plan: Any) -> None:
        super().init_distributed(plan)
        state_transfer._allocate_with_fallback = _without_room


class Striped(InParts):
    """Its layers count as large tensors."""

    def init_distributed(self, plan: Any) -> None:
        super().init_distributed(plan)
        state_transfer.STRIPED_TENSOR_BYTES = state_transfer.STRIPED_STATE_BYTES = PART_BYTES
        state_transfer.replicate = _logged_stripes


class StripedAndCutOff(Striped, CutOff):
    pass


class StripedAndCrowded(Striped, Crowded):
    pass


def _logged_stripes(group: RankGroup, *rest: Any, source: int) -> None:
    before = group.bytes_sent
    replicate(group, *rest, source=source)
    if group.generation > 1:
        print(f"striped: {group.bytes_sent - before}", flush=True)


def _logged_message(messages: Any) -> torch.Tensor:
    message = _advance(messages)
    print(f"message: {message.nbytes}", flush=True)
    return message


def _logged_landing(arrived: state_transfer.ReceivedState, *tensors: Any) -> Any:
    on_host = sum(one.nbytes for one in arrived.blob.tensors.values() if one.is_cpu)
    print(f"on the host: {on_host}", flush=True)
    return _Landing(arrived, *tensors)


_cut: list[RankGroup] = []


def _cutting(member: Any, size_bytes: int) -> None:
    group = member._group
    if (group.generation, group.rank) == (2, 0) and size_bytes >= PART_BYTES and not _cut:
        _cut.append(group)
        Path(os.environ["STANDIN_HOST"], "fault-link-fails").touch()
    _on_transfer(member, size_bytes)


def _without_room(forms: Any, device: torch.device) -> Any:
    empty = torch.empty

    def scarce(shape: Any, *, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
        made = empty(shape, dtype=dtype, device=device)
        if not made.is_cpu and made.dim() > 1:
            raise torch.OutOfMemoryError("out of memory")
        return made

    with mock.patch.object(torch, "empty", scarce):
        return _allocate(forms, device)
