"""``reduction: fast`` gives sharded models the result of ``data_parallel`` up to rounding, and all holders the same bits."""

from itertools import cycle
from typing import Any

import pytest
import torch

from distroml.errors import DistroMLError
from distroml.runtime.training.communication.backends import shared_memory
from distroml.runtime.training.strategies.sharding import reduce_scatter
from tests.runtime.training.strategies.sharding.generations import train
from tests.runtime.training.strategies.sharding.wide_kinds import Convolution, Wide

pytestmark = pytest.mark.slow

KNOBS = {"optimizer": "sgd", "momentum": 0.9, "accumulate": 2, "clip_norm": 0.05}
FIELDS: dict[str, Any] = {"steps": 3, "hyperparameters": KNOBS}


@pytest.fixture(autouse=True)
def small_buckets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reduce_scatter, "BUCKET_BYTES", 2000)


def assert_like_data_parallel(
    kind: Any, strategy: str, tolerance: float = 1e-6, **fields: Any
) -> None:
    """The state includes SGD's momentum, which shows the gradients whatever the learning rate."""
    distributed = {"strategy": strategy, "reduction": "fast"}
    fast = train(kind, 4, distributed=distributed, **FIELDS, **fields).state.tensors
    plain = train(kind, 4, ranks=1, **FIELDS).state.tensors
    assert any("momentum" in name for name in plain)
    torch.testing.assert_close(fast, plain, atol=tolerance, rtol=0)


@pytest.mark.integration("hsdp-4", "fsdp-3")
@pytest.mark.parametrize("ranks", [1, 3, 4])
@pytest.mark.parametrize("strategy", ["zero", "fsdp", "hsdp"])
def test_between_hosts_on_any_number_of_ranks(
    monkeypatch: pytest.MonkeyPatch, strategy: str, ranks: int
) -> None:
    monkeypatch.setattr(shared_memory, "_make", lambda token, size_bytes: None)
    assert_like_data_parallel(Wide, strategy, ranks=ranks)


@pytest.mark.parametrize("strategy", ["zero", "hsdp"])
def test_channels_last_in_shared_memory(strategy: str) -> None:
    assert_like_data_parallel(Convolution, strategy)


@pytest.mark.parametrize("strategy", ["fsdp", "hsdp"])
def test_holders_round_compressed_sums_alike(strategy: str) -> None:
    assert_like_data_parallel(Wide, strategy, 5e-4, compression="bf16")


def test_freezing_between_micro_batches_is_refused() -> None:
    is_trained = cycle([True, False])

    class Alternating(Wide):
        def forward(self, module: Any, batch: Any) -> Any:
            module[0].requires_grad_(next(is_trained))
            return super().forward(module, batch)

    with pytest.raises(DistroMLError, match="between the micro-batches"):
        train(Alternating, 1, distributed={"strategy": "fsdp", "reduction": "fast"}, **FIELDS)
