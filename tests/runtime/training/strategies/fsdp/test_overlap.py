"""Between CPUs that share no memory, ``fsdp`` computes while its gathers and sums are under way."""

import threading
from typing import Any

import pytest
from torch import nn

from distroml.runtime.training.communication.backends import shared_memory
from distroml.runtime.training.strategies.fsdp.exchange import UnitExchange
from distroml.runtime.training.strategies.fsdp.gathering import Gathering
from distroml.runtime.training.strategies.sharding import reduce_scatter
from tests.runtime.training.strategies.sharding.generations import train
from tests.runtime.training.strategies.sharding.wide_kinds import Wide

pytestmark = pytest.mark.integration

RANKS, TIMEOUT_S = 2, 30


def test_a_layer_meets_the_next_gather_and_the_previous_sum(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The barrier opens only if each rank is within a layer and within an exchange at the same time."""
    together, met = threading.Barrier(2 * RANKS, timeout=TIMEOUT_S), []
    fetch, ship = Gathering._fetch, UnitExchange._ship

    def meet(*_: object) -> None:
        met.append(together.wait())

    def fetching(gathering: Gathering, unit: int, targets: Any) -> Any:
        if gathering.queue.is_in_background and unit == 2:
            meet()
        return fetch(gathering, unit, targets)

    def shipping(exchange: UnitExchange, bucket: Any, read: Any) -> Any:
        if exchange._gathering.queue.is_in_background and "1.weight" in bucket.names:
            meet()
        return ship(exchange, bucket, read)

    class Meeting(Wide):
        def build_model(self, spec: Any) -> nn.Module:
            return nn.Sequential(nn.Linear(6, 6), nn.Linear(6, 3))

        def train_step(self, state: Any, batch: Any, dist: Any) -> Any:
            if state.step == 1:
                state.model[0].register_forward_hook(meet)
                state.model[0].weight.register_hook(meet)
            return super().train_step(state, batch, dist)

        def evaluate(self, state: Any, dist: Any) -> dict[str, float]:
            return {}

    monkeypatch.setattr(shared_memory, "_make", lambda token, size_bytes: None)
    monkeypatch.setattr(reduce_scatter, "BUCKET_BYTES", 64)
    monkeypatch.setattr(Gathering, "_fetch", fetching)
    monkeypatch.setattr(UnitExchange, "_ship", shipping)
    train(Meeting, RANKS, steps=2, distributed={"strategy": "fsdp"})
    assert len(met) == 2 * together.parties
