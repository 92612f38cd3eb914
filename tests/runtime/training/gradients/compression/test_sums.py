"""Compressed exchanges between ranks in threads."""

from __future__ import annotations

import math
from collections.abc import Callable

import pytest
import torch
from torch import Tensor, nn

from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.gradients.compression.feedback import ErrorFeedback, error_prefix
from distroml.runtime.training.gradients.compression.onebit import BLOCK_ELEMENTS, OneBit
from distroml.runtime.training.gradients.compression.sums import CODECS, Compressor
from distroml.runtime.training.gradients.sync import GradientSync
from distroml.runtime.training.gradients.trained_parameters import TrainedParameters
from distroml.spec import Compression
from distroml.spec.strategies import METHODS
from tests.runtime.worker.rank_threads import run_ranks

SHARDS = 4
FORMS = {
    "large": torch.zeros(521, 517),
    "bias": torch.zeros(7),
    "filters": torch.zeros(32, 9, 3, 3).to(memory_format=torch.channels_last),
    "scalar": torch.zeros(()),
    "wide": torch.zeros(40, 41, dtype=torch.float64),
    "waves": torch.zeros(40, 41, dtype=torch.complex64),
}
Gradients = dict[str, Tensor]


def drawn(step: int, shard: int) -> Gradients:
    generator = torch.Generator().manual_seed(step * SHARDS + shard)
    return {
        name: torch.randn(form.shape, dtype=form.dtype, generator=generator)
        for name, form in FORMS.items()
    }


class Rank:
    """Exchanges whatever gradients it is given; by default it has all shards."""

    def __init__(self, method: str | None, group: RankGroup | None = None) -> None:
        group = group or RankGroup(1, 0, 1, "", lambda key, value: None)
        self.model = nn.ParameterDict({name: form.clone() for name, form in FORMS.items()})
        self.shards = LogicalShards(SHARDS, group.rank, group.world_size)
        self.feedback = ErrorFeedback()
        settings = Compression(enabled=True, method=method)
        codec = Compressor(settings, group, self.shards, group.traffic, self.feedback)
        trained = TrainedParameters({"": self.model})
        self._sync = GradientSync(
            trained, group, self.shards, "deterministic", compressor=codec if method else None
        )

    def sum(self, step: int, change: Callable[[Gradients], object] = len) -> Gradients:
        self.model.zero_grad()
        for place, shard in enumerate(self.shards.mine):
            change(given := drawn(step, shard))
            terms = [(self.model[name] * one.conj()).sum().real for name, one in given.items()]
            loss = torch.stack(terms).sum() * self.feedback.loss_scale
            last = shard == self.shards.mine[-1]
            self._sync.backward(loss, place, silent=False, adding=False, last=last)
        return {name: one.grad.clone() for name, one in self.model.items() if one.grad is not None}

    def error(self, name: str) -> Tensor | int:
        pieces = {shard: self.feedback.piece(shard).tensors for shard in range(SHARDS)}
        return sum(one.get(error_prefix(shard) + name, 0) for shard, one in pieces.items())


def assert_same(first: object, second: object) -> None:
    torch.testing.assert_close(first, second, rtol=0, atol=0)


@pytest.mark.integration
@pytest.mark.parametrize("method", METHODS)
def test_the_same_bits_on_any_number_of_ranks(method: str) -> None:
    def work(group: RankGroup) -> list[Gradients]:
        return list(map(Rank(method, group).sum, range(3)))

    first, *others = [one for ranks in (1, 3, 4) for one in run_ranks(ranks, work)]
    assert_same(others, [first] * 7)


@pytest.mark.parametrize(("method", "dtype"), [("bf16", torch.bfloat16), ("fp16", torch.float16)])
def test_a_cast_rounds_each_shard_and_the_sum(method: str, dtype: torch.dtype) -> None:
    first, *others = (drawn(0, shard)["large"].to(dtype).float() for shard in range(SHARDS))
    assert_same(Rank(method).sum(0)["large"], sum(others, first).to(dtype).float())


@pytest.mark.integration
@pytest.mark.parametrize(
    ("method", "ratio"), [("bf16", 1.9), ("powersgd", 15), ("topk", 12), ("onebit", 9)]
)
def test_bytes_are_counted_beside_those_of_an_exact_sum(method: str, ratio: float) -> None:
    def counted(method: str | None) -> tuple[int, int]:
        def work(group: RankGroup) -> tuple[int, int]:
            Rank(method, group).sum(0)
            return group.traffic.sent_bytes, group.traffic.uncompressed_bytes

        return run_ranks(SHARDS, work)[0]

    (exact, _), (sent, uncompressed) = counted(None), counted(method)
    assert uncompressed == pytest.approx(exact, rel=0.01)
    assert sent < exact / ratio


@pytest.mark.integration
@pytest.mark.parametrize("method", CODECS)
def test_all_of_a_gradient_is_either_sent_or_kept(method: str) -> None:
    rank = Rank(method)
    sums, exact = list(map(rank.sum, range(3))), list(map(Rank(None).sum, range(3)))
    for name in FORMS:
        total = sum(one[name] for one in sums) + rank.error(name)
        torch.testing.assert_close(total, sum(one[name] for one in exact), rtol=0, atol=1e-4)
    assert_same(sums[0]["bias"], exact[0]["bias"])


@pytest.mark.integration
@pytest.mark.parametrize("method", CODECS)
def test_exchanges_that_do_not_count_leave_no_trace(method: str) -> None:
    rank, calm = Rank(method), Rank(method)
    assert_same(rank.sum(0), calm.sum(0))
    for name, value in (("large", math.nan), ("large", math.inf), ("bias", -math.inf)):
        sums = rank.sum(5, lambda given, n=name, v=value: given[n].view(-1)[3].fill_(v))
        assert not sums[name].isfinite().all()

    def cut_short() -> None:
        with rank.feedback.step():
            rank.sum(6)
            raise InterruptedError

    with pytest.raises(InterruptedError):
        cut_short()
    assert_same(rank.sum(1), calm.sum(1))


@pytest.mark.integration
@pytest.mark.parametrize("method", CODECS)
def test_an_unused_parameter_keeps_its_error_while_the_loss_scale_changes(method: str) -> None:
    rank, calm = Rank(method), Rank(method)
    rank.feedback.loss_scale = 1024
    assert_same(rank.sum(0)["large"] / 1024, calm.sum(0)["large"])
    assert "large" not in rank.sum(5, lambda given: given.pop("large"))
    rank.feedback.loss_scale = 4
    assert_same(rank.sum(1)["large"] / 4, calm.sum(1)["large"])


def test_powersgd_finds_a_gradient_of_low_rank_also_after_one_of_zero() -> None:
    def last_rows(given: Gradients) -> None:
        given["large"][:-3] = 0

    rank = Rank("powersgd")
    assert not rank.sum(0, lambda given: given["large"].zero_())["large"].any()
    found, exact = (one.sum(1, last_rows)["large"] for one in (rank, Rank(None)))
    torch.testing.assert_close(found, exact, rtol=0, atol=1e-4)


def test_onebit_keeps_signs_and_mean_magnitudes() -> None:
    values = drawn(0, 0)["large"].view(-1)[: 2 * BLOCK_ELEMENTS + 5]
    OneBit().add(OneBit().encode(values), decoded := torch.zeros_like(values), 1)
    expected = [block.sign() * block.abs().mean() for block in values.split(BLOCK_ELEMENTS)]
    torch.testing.assert_close(decoded, torch.cat(expected))
