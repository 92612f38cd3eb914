"""Gathers the updated parameters of ``zero`` on GPUs, in a few large all-gathers."""

from __future__ import annotations

from collections.abc import Iterator

from torch import Tensor

from distroml.common.lru import trim
from distroml.model.layout.pieces import Layout
from distroml.runtime.training.communication.backends.nccl import DeviceGroup
from distroml.runtime.training.strategies.sharding.packed.gather import PackedGather, PackedGathers
from distroml.runtime.training.strategies.sharding.pieces import Pieces
from distroml.runtime.training.strategies.sharding.transport import MAX_PLANS, Transport
from distroml.runtime.training.strategies.sharding.weights import Weights


class PackedWeights(Weights):
    """Gathers updated weights on GPUs in packed buckets of about ``bucket_bytes``, falling back to ``Weights``."""

    def __init__(
        self,
        pieces: Pieces,
        transport: Transport,
        layout: Layout,
        line: DeviceGroup,
        bucket_bytes: int,
    ) -> None:
        super().__init__(pieces, transport, layout)
        self._gathers = PackedGathers(
            pieces, transport, layout, line, lambda piece, _: layout.holders[piece][0]
        )
        self._bucket_bytes = bucket_bytes
        self._plans: dict[frozenset[str], dict[tuple[str, ...], PackedGather | None]] = {}

    def _send(self, names: frozenset[str]) -> None:
        if names not in self._plans:
            buckets = self._buckets(names)
            self._plans[names] = {tuple(forms): self._gathers.plan(forms) for forms in buckets}
            trim(self._plans, MAX_PLANS)
        others: list[str] = []
        for bucket, gather in self._plans[names].items():
            if gather is None:
                others += bucket
            else:
                unpack = gather.start()
                unpack({name: self._pieces.parameters[name].data for name in bucket})
        super()._send(frozenset(others))

    def _buckets(self, names: frozenset[str]) -> Iterator[dict[str, Tensor]]:
        forms: dict[str, Tensor] = {}
        size_bytes = 0
        for name in sorted(names):
            if size_bytes >= self._bucket_bytes:
                yield forms
                forms, size_bytes = {}, 0
            forms[name] = self._pieces.forms[name]
            size_bytes += forms[name].nbytes
        yield forms
