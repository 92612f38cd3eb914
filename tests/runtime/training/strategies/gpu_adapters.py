"""Adapters that watch what a strategy launches on the stand-in for GPUs."""

from __future__ import annotations

import json
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor, nn

from distroml.runtime.training.communication.backends.nccl import DeviceGroup
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.runtime.training.strategies.fsdp.gathering import Gathering
from distroml.runtime.training.strategies.sharding import reduce_scatter
from distroml.runtime.training.strategies.sharding.side_stream import SideStream
from distroml.runtime.training.strategies.sharding.transport import Transport
from distroml.spec import JobSpec
from tests.runtime.training.strategies import fsdp_adapters
from tests.runtime.training.strategies.fsdp_adapters import WIDTH


class Wide(fsdp_adapters.OnMeta):
    """Its units are large against all else on the device."""

    hidden, layers = 256, 24

    def evaluate(self, state: Any, dist: Any) -> dict[str, float]:
        return {}


class Even(fsdp_adapters.OnMeta):
    """Its middle layers split evenly among up to four pieces, so NCCL's own collectives carry them."""

    hidden = 288


class Wary(fsdp_adapters.Apart):
    """Refuses the NaN that an aborted exchange leaves. Each of its exchanges between hosts can be aimed at."""

    def init_distributed(self, plan: Any) -> None:
        """The stand-in's kernels hold up their host, which so hears of an abort at once. A GPU's host has long gone on."""
        super().init_distributed(plan)
        carry_out = Transport.carry_out

        def unaware(transport: Transport, *arguments: Any) -> None:
            with suppress(CollectiveBroken):
                carry_out(transport, *arguments)

        patch.object(Transport, "carry_out", unaware).start()

    def loss(self, outputs: Any, batch: Any) -> Tensor:
        assert outputs.isfinite().all()
        return super().loss(outputs, batch)


class Traced(fsdp_adapters.Plain):
    """Rank 0 writes to ``model_options.trace`` what is in flight while each layer computes, and on which streams."""

    def init_distributed(self, plan: Any) -> None:
        reduce_scatter.BUCKET_BYTES = 4 * WIDTH * (WIDTH + 1)  # one layer
        _trace.watch()

    def build_model(self, spec: JobSpec) -> nn.Module:
        return nn.Sequential(*(_Layer(unit) for unit in range(1, 5)))

    def evaluate(self, state: Any, dist: Any) -> dict[str, float]:
        if dist.rank == 0:
            Path(self.spec.model_options["trace"]).write_text(json.dumps(_trace.as_json()))
        return {}


class _Layer(nn.Linear):
    def __init__(self, unit: int) -> None:
        super().__init__(WIDTH, WIDTH)
        self.unit = unit

    def forward(self, x: Tensor) -> Tensor:
        _trace.note(f"forward {self.unit}")
        inner = super().forward(x)
        if inner.requires_grad:
            inner.register_hook(partial(_trace.note, f"backward {self.unit}"))
        return inner.tanh()


class _Trace:
    def __init__(self) -> None:
        self._in_flight: dict[int, str] = {}
        self._passes: dict[str, list[str]] = {}
        self._streams: dict[str, list[int]] = {"computing": [], "exchanging": []}

    def watch(self) -> None:
        start, join, fetch = SideStream.start, SideStream.join, Gathering.fetch
        post = DeviceGroup.post

        def starting(side: SideStream, work: Any) -> int:
            ticket = start(side, work)
            self._in_flight[ticket] = "sum"
            return ticket

        def joining(side: SideStream, ticket: int | None = None) -> None:
            join(side, ticket)
            later = {} if ticket is None else self._in_flight
            self._in_flight = {at: one for at, one in later.items() if at > ticket}

        def fetching(gathering: Gathering, unit: int, targets: Any) -> Any:
            arrival = fetch(gathering, unit, targets)
            self._in_flight[max(self._in_flight)] = f"gather {unit}"
            return arrival

        def posting(*arguments: Any) -> Any:
            self._streams["exchanging"].append(torch.accelerator.current_stream().stream_id)
            return post(*arguments)

        patch.multiple(SideStream, start=starting, join=joining).start()
        patch.object(Gathering, "fetch", fetching).start()
        patch.object(DeviceGroup, "post", posting).start()

    def note(self, name: str, *_gradient: object) -> None:
        self._passes[name] = list(self._in_flight.values())
        self._streams["computing"].append(torch.accelerator.current_stream().stream_id)

    def as_json(self) -> dict[str, Any]:
        """The passes are those of the last step."""
        return {"in_flight": self._passes, **self._streams}


_trace = _Trace()
