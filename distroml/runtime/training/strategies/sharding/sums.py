"""Operations on a step's sharded gradient sums: copies for redundant holders, norms and clipping."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from contextlib import AbstractContextManager

import torch
from torch import Tensor

from distroml.model.layout.pieces import Layout
from distroml.runtime.training.gradients.compression.casting import wire_dtype
from distroml.runtime.training.step.optimizer_watch import clip_factor, norm_of
from distroml.runtime.training.strategies.sharding.pieces import Pieces
from distroml.runtime.training.strategies.sharding.transport import Delivery, Shipment, Transport
from distroml.spec import Compression

Key = tuple[int, str]
"""The key of a held tensor: its piece and its parameter's name."""


class Sums:
    """Manages the ``grad`` of the held tensors during one generation.

    Methods that communicate must be called by all ranks together, and need ``Transport.finish`` before an update.
    """

    def __init__(
        self, pieces: Pieces, transport: Transport, layout: Layout, compression: Compression
    ) -> None:
        self.pieces, self.transport, self.layout = pieces, transport, layout
        self._compression = compression
        for piece in pieces.gradient_memory.keys() - set(layout.held_by(transport.group.rank)):
            del pieces.gradient_memory[piece]
        self.used: frozenset[str] = frozenset()
        """The parameters that have a gradient in this step, equal on all ranks."""
        self._norms: dict[str, Tensor] = {}
        self._measurers = {
            name: layout.holders[list(regions)[number % len(regions)]][0]
            for number, (name, regions) in enumerate(pieces.cut.items())
        }
        """The rank that takes the norm of each parameter's gradient."""

    def wire_dtype(self, name: str) -> torch.dtype:
        """Return the dtype in which a parameter's gradient is sent."""
        return wire_dtype(self._compression, self.pieces.forms[name].dtype)

    def counted(self, names: Collection[str]) -> AbstractContextManager[None]:
        """Return a context that accounts for compression while the gradients of these parameters are sent."""
        forms = self.pieces.forms
        plain_bytes = sum(forms[name].nbytes for name in names)
        sent_bytes = sum(forms[name].numel() * self.wire_dtype(name).itemsize for name in names)
        return self.transport.group.traffic.compressed(plain_bytes / max(1, sent_bytes))

    def target(self, key: Key) -> Tensor:
        """Return the gradient buffer of a held tensor, to be overwritten. Its memory is reused across steps."""
        values = self.pieces.held[key[0]][key[1]]
        if values.grad is None:
            memory = self.pieces.gradient_memory.setdefault(key[0], {})
            if key[1] not in memory:
                memory[key[1]] = torch.empty_like(values)
            values.grad = memory[key[1]]
        return values.grad

    def clear(self) -> None:
        """Drop the gradients."""
        self.used, self._norms = frozenset(), {}
        for held in self.pieces.held.values():
            for values in held.values():
                values.grad = None

    # --- exchanges ---------------------------------------------------------------------------------------------

    def find_used(self) -> frozenset[str]:
        """Return the names of the parameters for which any rank holds a gradient."""
        names = list(self.pieces.cut)
        here = torch.tensor([bool(self._gradients([name])) for name in names])
        anywhere = self.transport.all_gather(here).any(dim=0).tolist()
        return frozenset(name for name, used in zip(names, anywhere, strict=True) if used)

    def send_to_buddies(self) -> None:
        """Copy the summed gradients from each piece's owner to its other holders.

        The sums are already rounded to the dtype in which they are sent, so all copies are identical.
        """
        with self.counted(self.used):
            self.transport.planned(self.plan_copies, self.used).enqueue(self.read, self.target)

    def measure(self) -> None:
        """Compute and cache the norm of each parameter's full gradient. All ranks must call this together."""
        names = sorted(self.used)
        self._norms = {
            name: norm.to(self.pieces.forms[name].dtype.to_real())
            for name, norm in zip(names, self._norms_of(names), strict=True)
        }

    def _norms_of(self, names: Sequence[str]) -> Tensor:
        """Return the norm of each gradient, computed by one rank that assembles the full tensor.

        Combining the norms of shards would round differently than an unsharded job, which would change all weights
        after a clipped step.
        """
        pieces, rank = self.pieces, self.transport.group.rank
        whole = {
            name: torch.empty_like(pieces.forms[name], device=pieces.device)
            if len(pieces.cut[name]) > 1
            else self._gradients([name])[0]
            for name in names
            if self._measurers[name] == rank
        }
        self.transport.planned(self._plan_assembly, self.used).enqueue(
            self.read, lambda key: whole[key[1]][pieces.cut[key[1]][key[0]].index]
        )
        return self._of_all_ranks(
            [norm_of([whole[name]]) if name in whole else None for name in names]
        )

    def _of_all_ranks(self, own_values: Sequence[Tensor | None]) -> Tensor:
        """Add up numbers over the ranks, with None for zero. The sum is exact where only one rank has the number."""
        transport, device = self.transport, self.pieces.device
        if not (transport.on_gpu and own_values):
            numbers = [0.0 if value is None else float(value) for value in own_values]
            return transport.all_gather(torch.tensor(numbers, dtype=torch.float64)).sum(dim=0)
        zero = torch.zeros((), dtype=torch.float64, device=device)
        values = torch.stack([zero if value is None else value.double() for value in own_values])
        transport.group.on(device).all_reduce(values)
        return values

    def read(self, key: Key, term: int) -> Tensor | None:
        """Return the gradient of a held tensor. This is a ``Read`` callback for a ``Shipment``, and ignores ``term``."""
        return self.pieces.held[key[0]][key[1]].grad

    def plan_copies(self, names: frozenset[str]) -> Shipment:
        """Plan how the gradients of these parameters go from the owners to the other holders."""
        holders = self.layout.holders
        return self.transport.plan(
            Delivery(
                (piece, name),
                region.sizes,
                self.wire_dtype(name),
                holders[piece][:1],
                holders[piece][1:],
            )
            for name in sorted(names)
            for piece, region in self.pieces.cut[name].items()
        )

    def _plan_assembly(self, names: frozenset[str]) -> Shipment:
        deliveries = []
        for name in sorted(name for name in names if len(self.pieces.cut[name]) > 1):
            target, dtype = self._measurers[name], self.pieces.forms[name].dtype
            for piece, region in self.pieces.cut[name].items():
                holders = self.layout.holders[piece]
                source = target if target in holders else holders[0]
                deliveries.append(
                    Delivery((piece, name), region.sizes, dtype, (source,), (target,))
                )
        return self.transport.plan(deliveries)

    # --- without other ranks -----------------------------------------------------------------------------------

    def divide(self, scale: float) -> None:
        """Divide all held gradients by ``scale``. Call this before ``measure``."""
        for gradient in self._gradients(self.used):
            gradient.div_(scale)

    def norm(self, names: Iterable[str]) -> Tensor:
        """Return the joint norm of these parameters' gradients. Call ``measure`` first."""
        return norm_of(self._norms[name] for name in names if name in self.used)

    def clip(self, names: Collection[str], norm: float) -> Tensor:
        """Clip these gradients to a joint ``norm``, and return their norm before clipping. Call ``measure`` first."""
        total = self.norm(names)
        factor, used = clip_factor(total, norm), self.used.intersection(names)
        for tensor in (*self._gradients(used), *(self._norms[name] for name in used)):
            tensor.mul_(factor)
        return total

    def _gradients(self, names: Iterable[str]) -> list[Tensor]:
        gradients = (part.values.grad for name in names for part in self.pieces.parts[name])
        return [gradient for gradient in gradients if gradient is not None]
