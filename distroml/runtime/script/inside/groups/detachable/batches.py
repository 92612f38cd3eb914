"""Makes the collectives that consist of sends and receives as one batch of those, on a nonblocking communicator.

Torch's own versions poll NCCL without the lock that its watchdog takes for the same call, which can crash the process
(https://github.com/pytorch/pytorch/issues/169484). They only move bytes, so the results are the same.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import torch.distributed as c10d
from torch import Tensor

from distroml.runtime.script.inside.groups.detachable.calls import Call
from distroml.runtime.training import torch_compat

NAMES: Final = ("alltoall", "alltoall_base", "all_to_all_single", "gather", "scatter")


class Batch(NamedTuple):
    """The tensors that a rank sends and receives, by the rank of their peer in the group."""

    sends: dict[int, Tensor]
    receives: dict[int, Tensor]


def of(call: Call, size: int) -> Batch | None:
    """Return the messages of a call in ``NAMES``, or None if torch is to make the call, or to reject it."""
    try:
        batch = _messages(call, size)
    except (AttributeError, IndexError, RuntimeError, TypeError, ValueError):
        return None
    tensors = [*batch.sends.values(), *batch.receives.values()]
    is_alike = len({(tensor.device, tensor.dtype) for tensor in tensors}) == 1
    own_sizes = {part[call.rank].numel() for part in batch if call.rank in part}
    is_dense = all(tensor.is_contiguous() and not tensor.is_cpu for tensor in tensors)
    return batch if is_alike and is_dense and len(own_sizes) <= 1 else None


def start(plain: c10d.ProcessGroup, batch: Batch, options: Any) -> c10d.Work | None:
    """Launch a batch as one kernel, and return its handle unless the options ask for a synchronous call."""
    device = next(iter((batch.sends or batch.receives).values())).device
    torch_compat.start_coalescing(plain, device)
    try:
        for rank, tensor in batch.receives.items():
            plain.recv([tensor], rank, 0)
        for rank, tensor in batch.sends.items():
            plain.send([tensor], rank, 0)
    finally:  # or NCCL would launch none of this thread's later calls
        work: c10d.Work | None = torch_compat.end_coalescing(plain, device)
    if work is not None and not getattr(options, "asyncOp", True):
        work.wait()
        return None
    return work


def _messages(call: Call, size: int) -> Batch:
    outputs, inputs, *more = call.arguments
    if call.name == "alltoall":
        return Batch(_one_each(inputs, size), _one_each(outputs, size))
    if call.name not in ("gather", "scatter"):
        return Batch(_rows(inputs, more[1], size), _rows(outputs, more[0], size))
    root = range(size).index(more[0].rootRank)
    (own,), lists = (inputs, outputs) if call.name == "gather" else (outputs, inputs)
    parts = _one_each(lists[0], size) if call.rank == root else {}
    if any(part.shape != own.shape for part in parts.values()):
        raise ValueError(call.name)
    return Batch({root: own}, parts) if call.name == "gather" else Batch(parts, {root: own})


def _one_each(tensors: Sequence[Tensor], size: int) -> dict[int, Tensor]:
    return dict(zip(range(size), tensors, strict=True))


def _rows(whole: Tensor, counts: Sequence[int], size: int) -> dict[int, Tensor]:
    if not whole.is_contiguous():
        raise ValueError(whole.shape)
    return _one_each(whole.detach().split([*counts] or [len(whole) // size] * size), size)
