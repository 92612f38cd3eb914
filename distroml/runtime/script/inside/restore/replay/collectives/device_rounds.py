"""Large broadcasts, sums and gathers of a script's GPU tensors, in rounds of bounded size.

An aborted collective leaves garbage, and a recovery may read the script's tensors at any time. So NCCL writes only to
scratch memory, and nothing leaves that for the script before all ranks have confirmed it.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor

from distroml.runtime.script.inside.restore.replay.collectives.device_sum import DeviceSum
from distroml.runtime.script.inside.restore.replay.collectives.operation import Operation
from distroml.runtime.script.inside.restore.replay.collectives.scratch import empty_bytes
from distroml.runtime.training.communication.backends.nccl import DeviceGroup
from distroml.runtime.training.communication.device import CPU
from distroml.runtime.training.state.values.tensor_bytes import aligned, flat_bytes

ROUND_BYTES = 64 * 2**20
"""The size of a round. A larger result of a sum or gather is assembled in host memory, where the journal keeps it."""


def in_rounds(
    operation: Operation, line: DeviceGroup, sums: DeviceSum, confirm: Callable[[], None]
) -> Tensor:
    """Execute ``operation`` on the current stream, and return its result as bytes.

    Args:
        confirm: waits until the queued collectives have ended on all ranks, and raises if one was aborted.
    """
    sent = flat_bytes(operation.sent)
    if operation.root is not None:
        _broadcast(sent, operation.root, line, confirm)
        return sent
    size_bytes = len(sent) * (line.world_size if operation.reduction is None else 1)
    result = empty_bytes(size_bytes, sent.device if size_bytes <= ROUND_BYTES else CPU)
    if operation.reduction is None:
        _gather(sent, result.view(line.world_size, -1), line)
    else:
        for part, total in zip(sent.split(ROUND_BYTES), result.split(ROUND_BYTES), strict=True):
            total.copy_(flat_bytes(sums.enqueue([part.view(operation.sent.dtype)])[0]))
    confirm()
    return result


def _broadcast(values: Tensor, root: int, line: DeviceGroup, confirm: Callable[[], None]) -> None:
    """Overwrite ``values`` with those of ``root``. A repetition needs only the root's, which stay as they are."""
    scratch = empty_bytes(min(len(values), ROUND_BYTES), values.device)
    for part in values.split(ROUND_BYTES):
        message = scratch[: len(part)].copy_(part)
        line.enqueue_broadcast(message, root)
        confirm()
        if line.rank != root:
            with torch.inference_mode(part.is_inference()):
                part.copy_(message)


def _gather(sent: Tensor, result: Tensor, line: DeviceGroup) -> None:
    size = line.world_size
    width = aligned(min(len(sent), ROUND_BYTES // size))
    scratch = empty_bytes(size * width, sent.device)
    for part, columns in zip(sent.split(width), result.split(width, dim=1), strict=True):
        rows = scratch[: size * aligned(len(part))].view(size, -1)
        rows[line.rank, : len(part)] = part
        line.all_gather_rows(rows)
        columns.copy_(rows[:, : len(part)])
