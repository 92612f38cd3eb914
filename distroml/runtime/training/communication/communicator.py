"""``Communicator``: the public API for collectives and messages, which behaves the same on every backend.

Mismatched calls make a backend return wrong numbers, hang or kill the process. So the ranks first compare descriptions
of their calls, which costs one small message.
"""

from __future__ import annotations

import operator
import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor

from distroml.errors import DistroMLError
from distroml.runtime.training.communication.collectives import REDUCTIONS, TAGS, Group
from distroml.runtime.training.communication.device import CPU
from distroml.runtime.training.torch_compat import current_backward_id

CALL_BYTES = 256
"""The size of a call's description: a checksum, then as much text as fits. An extra byte flags a backward pass."""


class Communicator:
    """Blocking collectives and point-to-point messages among a set of ranks.

    Each call returns when this rank's part is done. Reductions run in rank order, so results are bitwise identical on
    every rank and backend. A call raises ``CollectiveBroken`` if a rank is lost, and ``DistroMLError`` if its arguments
    are invalid or do not match those of the other ranks. In both cases its tensor is left unchanged.
    """

    def __init__(self, group: Group, device: torch.device, backend: str) -> None:
        self._group = self._world = group
        self.rank, self.world_size = group.rank, group.world_size
        self.device, self.backend = device, backend

    def subgroup(self, ranks: Iterable[int]) -> Communicator | None:
        """Return a communicator for ``ranks``, renumbered from 0 in that order, or None if this rank is not a member.

        The call does not block, and ranks outside the subgroup need not make it.
        """
        members = [self._rank("subgroup", rank) for rank in ranks]
        if not members or len(set(members)) < len(members):
            raise DistroMLError(f"subgroup needs one rank or more, each once, not {members}.")
        return _Subgroup(self, members) if self.rank in members else None

    # --- collectives -------------------------------------------------------------------------------------------

    def all_reduce(self, values: Tensor, op: str = "sum") -> Tensor:
        """Overwrite ``values`` with their sum, mean, product, min or max over all ranks, and return them."""
        own = self._copy("all_reduce", values)
        _check_op("all_reduce", op, own)
        with self._collective(f"all_reduce({_describe(own)}, op={op})", own) as group:
            group.all_reduce_in_order(own, op)
        return _overwrite(values, own)

    def all_gather(self, values: Sequence[float]) -> list[list[float]]:
        """Gather a list of numbers from every rank, and return the lists in rank order.

        All ranks must pass the same number of values, which are converted to float64.
        """
        return self._gather_numbers(torch.as_tensor(values, dtype=torch.float64).detach()).tolist()

    def all_gather_tensor(self, values: Tensor) -> Tensor:
        """Gather ``values`` from every rank into one tensor of shape ``[world_size, *values.shape]``."""
        own = self._copy("all_gather_tensor", values)
        with self._collective(f"all_gather_tensor({_describe(own)})", own) as group:
            return group.all_gather(own).to(values.device)

    def reduce_scatter(self, values: Tensor, op: str = "sum") -> Tensor:
        """Reduce ``values`` over all ranks, and return this rank's rows, split as by ``tensor_split(world_size)``."""
        own = self._copy("reduce_scatter", values)
        _check_op("reduce_scatter", op, own)
        if own.dim() == 0:
            raise DistroMLError("reduce_scatter cannot cut one number into rows; use all_reduce.")
        with self._collective(f"reduce_scatter({_describe(own)}, op={op})", own) as group:
            return group.reduce_scatter(own.tensor_split(self.world_size), op).to(values.device)

    def broadcast(self, values: Tensor, source: int = 0) -> Tensor:
        """Overwrite ``values`` with those of rank ``source``, and return them."""
        own, source = self._copy("broadcast", values), self._rank("broadcast", source)
        with self._collective(f"broadcast({_describe(own)}, source={source})", own) as group:
            group.broadcast(own, source)
        return _overwrite(values, own)

    # --- messages ----------------------------------------------------------------------------------------------

    def send(self, values: Tensor, to: int, tag: int = 0) -> None:
        """Send ``values`` to rank ``to``, and wait for its ``recv``, which must have the same shape, dtype and tag."""
        own, to = self._copy("send", values), self._other_rank("send", to)
        self._pass([(self.rank, to)], own, own, tag)

    def recv(self, values: Tensor, source: int, tag: int = 0) -> Tensor:
        """Overwrite ``values`` with what rank ``source`` sends next, and return them."""
        own, source = self._copy("recv", values), self._other_rank("recv", source)
        self._pass([(source, self.rank)], own, own, tag)
        return _overwrite(values, own)

    def send_recv(self, values: Tensor, to: int, source: int, tag: int = 0) -> Tensor:
        """Send ``values`` to rank ``to``, and return a tensor of the same shape and dtype received from ``source``.

        Use this in a ring, where ``send`` would deadlock.
        """
        own = self._copy("send_recv", values)
        if to == source == self.rank:
            return own.to(values.device)
        to, source = self._other_rank("send_recv", to), self._other_rank("send_recv", source)
        received = torch.empty_like(own)
        self._pass(sorted([(self.rank, to), (source, self.rank)]), own, received, tag)
        return received.to(values.device)

    def _pass(self, pairs: list[tuple[int, int]], sent: Tensor, received: Tensor, tag: int) -> None:
        calls: dict[int, str] = {}
        for source, to in pairs:
            other = to if source == self.rank else source
            message = f"a message from {source} to {to} ({_describe(sent)}, tag={tag})"
            calls[other] = f"{calls[other]} and {message}" if other in calls else message
        in_backward = self._compare(calls)
        for kind in sorted({*in_backward.values()}):  # all ranks use the two channels in this order
            others = {rank for rank in calls if in_backward[rank] == kind}
            self._line(sent, in_backward=kind).transfer(
                [(sent, to) for _, to in pairs if to in others],
                [(received, source) for source, _ in pairs if source in others],
                TAGS,
            )
        self._confirm(calls, sent)

    # --- checks ------------------------------------------------------------------------------------------------

    def _begin(self, call: str) -> None:
        """Raise an error if ``call`` is not allowed right now. Subclasses override this."""

    def _gather_numbers(self, numbers: Tensor) -> Tensor:
        return self.all_gather_tensor(numbers)

    def _copy(self, call: str, values: object) -> Tensor:
        """Validate a call's tensor, and return a contiguous copy on a device that the backend supports."""
        self._begin(call)
        if not isinstance(values, Tensor):
            raise DistroMLError(
                f"{call} needs a tensor, not {type(values).__name__}; use torch.tensor(...)."
            )
        if values.layout != torch.strided or values.is_meta or values.is_quantized:
            raise DistroMLError(
                f"{call} needs a dense tensor, not a sparse, quantized or meta one."
            )
        if values.grad_fn is not None and torch.is_grad_enabled():
            raise DistroMLError(
                f"No gradient flows through {call}. If none has to, give it tensor.detach().clone()."
            )
        device = self.device if values.device.type == self.device.type else CPU
        return torch.empty(values.shape, dtype=values.dtype, device=device).copy_(values.detach())

    def _rank(self, call: str, rank: int) -> int:
        if not hasattr(rank, "__index__") or not 0 <= rank < self.world_size:
            raise DistroMLError(
                f"{call} was given rank {rank!r}; the ranks are 0 to {self.world_size - 1}."
            )
        return operator.index(rank)

    def _other_rank(self, call: str, rank: int) -> int:
        if rank == self.rank:
            raise DistroMLError(f"{call} needs another rank; rank {rank} would wait for itself.")
        return self._rank(call, rank)

    @contextmanager
    def _collective(self, call: str, values: Tensor) -> Iterator[Group]:
        """Check that all ranks make the same call, yield the group for ``values``, and then confirm the result."""
        calls = {rank: call for rank in range(self.world_size) if rank != self.rank}
        yield self._line(values, in_backward=any(self._compare(calls).values()))
        self._confirm(calls, values)

    def _line(self, values: Tensor, *, in_backward: bool) -> Group:
        """Return the group that carries ``values``, on a separate channel during a backward pass.

        Another thread exchanges gradients then, and the ranks would not agree on which thread goes first. A channel
        needs no such order; for GPUs it goes through the host.
        """
        group = self._group.sub(range(self.world_size), "backward") if in_backward else self._group
        return group.on(values.device)

    def _confirm(self, others: Iterable[int], values: Tensor) -> None:
        if not values.is_cpu:
            ranks = self._group.ranks
            self._world.confirm_with([ranks[rank] for rank in others])

    def _compare(self, calls: dict[int, str]) -> dict[int, bool]:
        """Raise ``DistroMLError`` unless each rank in ``calls`` is making the call described for it.

        Returns:
            For each of those ranks, whether it or this rank is inside a backward pass.
        """
        in_backward = current_backward_id() != -1
        ranks, world = self._group.ranks, self._world
        among = "" if self._group is world else f" in subgroup {list(ranks)}"
        sends = [(_encode(call + among, in_backward), ranks[rank]) for rank, call in calls.items()]
        receives = [(torch.empty_like(text), rank) for text, rank in sends]
        world.sub(world.ranks, "calls").transfer(sends, receives)
        for (own, rank), (remote, _) in zip(sends, receives, strict=True):
            if not torch.equal(own[:CALL_BYTES], remote[:CALL_BYTES]):
                # In rank order: the error is then the same whichever of the two reports it.
                both = sorted([(world.rank, _decode(own)), (rank, _decode(remote))])
                raise DistroMLError(
                    f"The calls do not match: {', but '.join(f'rank {r} is at {at}' for r, at in both)}. Make "
                    "the same collectives in the same order, and answer send with recv, or use send_recv."
                )
        return {
            rank: in_backward or bool(remote[CALL_BYTES])
            for rank, (remote, _) in zip(calls, receives, strict=True)
        }


class _Subgroup(Communicator):
    def __init__(self, parent: Communicator, members: list[int]) -> None:
        super().__init__(parent._group.sub(members), parent.device, parent.backend)
        self._parent, self._world = parent, parent._world

    def _begin(self, call: str) -> None:
        self._parent._begin(f"subgroup(...).{call}")


def _check_op(call: str, op: object, values: Tensor) -> None:
    if not isinstance(op, str) or op not in REDUCTIONS:
        raise DistroMLError(f"{call} has no op {op!r}; use {', '.join(map(repr, REDUCTIONS))}.")
    if values.is_complex():
        fits = op not in ("min", "max")
    elif values.dtype == torch.bool:
        fits = op not in ("sum", "mean")
    else:
        fits = op != "mean" or values.is_floating_point()
    if not fits:
        raise DistroMLError(
            f"{call} cannot keep the {op} in a tensor of {values.dtype}; convert it first, as with .float()."
        )


def _overwrite(values: Tensor, result: Tensor) -> Tensor:
    values.detach().copy_(result)
    return values


def _describe(values: Tensor) -> str:
    return f"{str(values.dtype).removeprefix('torch.')}{list(values.shape)} on {values.device.type}"


def _encode(call: str, in_backward: bool) -> Tensor:
    data = f"{zlib.crc32(call.encode()):08x} {call}".encode()
    text = bytearray(data[:CALL_BYTES].ljust(CALL_BYTES))
    text.append(in_backward)
    return torch.frombuffer(text, dtype=torch.uint8)


def _decode(text: Tensor) -> str:
    return bytes(text[:CALL_BYTES].tolist()).decode(errors="replace").partition(" ")[2].rstrip()
