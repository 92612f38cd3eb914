"""What the sum of a large model's gradients would ask of NCCL, counted on the meta device beside DDP's buckets."""

from contextlib import nullcontext
from functools import cache
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn

from distroml.runtime.script.inside.elastic.gradients import GradientMean, SumOptions
from distroml.runtime.training.communication.collectives import Group
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.gradients import layout
from distroml.runtime.training.gradients.compression.feedback import ErrorFeedback
from distroml.runtime.training.gradients.sync import GradientSync
from distroml.runtime.training.gradients.trained_parameters import TrainedParameters
from distroml.runtime.training.state import arithmetic_flags
from distroml.spec import Compression

GPUS_PER_HOST = 8
LAYERS = 2
"""The number of layers to build. The real models' 32 or 80 layers are all alike."""
MODELS = {"7B": (4096, 4096, 11008), "70B": (8192, 1024, 28672)}
"""The widths of Llama 2: hidden, of keys and values, and of the feed-forward layers."""


class CountingGroup(Group):
    def __init__(self, world_size, rank):
        self.world_size, self.rank = world_size, rank
        self.launches, self.messages, self.host_bytes = 0, [], 0

    check = confirm = staticmethod(lambda: None)
    waiting = staticmethod(nullcontext)

    def on(self, device):
        return self

    def sub(self, ranks, channel=""):
        hosts = torch.tensor([rank // GPUS_PER_HOST for rank in ranks])
        return SimpleNamespace(all_gather=lambda own: hosts)

    def post(self, sends, receives, route):
        assert route.in_turn, "any other message would go through the host"
        self.launches += bool(sends or receives)
        self.messages += [values for values, _ in (*sends, *receives)]
        return SimpleNamespace(wait=lambda: None)

    def all_reduce(self, values):
        self.post([(values, 0)], [], SimpleNamespace(in_turn=True))

    def all_gather(self, values):
        self.host_bytes += values.nbytes
        return values.repeat(self.world_size, 1)


def parameters(model, dtype, layers=LAYERS):
    hidden, keys, wide = MODELS[model]
    attention = [(hidden, hidden), (keys, hidden), (keys, hidden), (hidden, hidden)]
    layer = [*attention, (wide, hidden), (wide, hidden), (hidden, wide), (hidden,), (hidden,)]
    return [nn.Parameter(torch.empty(one, dtype=dtype, device="meta")) for one in layer * layers]


def data_parallel(group, weights, reduction):
    shards = LogicalShards(group.world_size, group.rank, group.world_size)
    trained = TrainedParameters({"": nn.ParameterList(weights)})
    with patch.object(layout, "Stream"):  # the meta device has none
        placed = GradientSync(trained, group, shards, reduction)._layout
    for bucket in placed.buckets:
        placed.sum.reduce(bucket)


def elastic(group, weights, reduction):
    for weight in weights:
        weight.grad = torch.empty_like(weight)
    options = SumOptions(Compression(), ErrorFeedback(), reduction == "fast")
    GradientMean(group, weights, options).average(set(range(len(weights))))


@cache
def summed(kind, model, ranks, dtype, reduction="deterministic", rank=3):
    group = CountingGroup(ranks, rank)
    kind(group, parameters(model, dtype), reduction)
    return group


def launches_of_ddp(model, dtype):
    tensors = parameters(model, dtype)[::-1]
    return len(dist._compute_bucket_assignment_by_size(tensors, [2**20, 25 * 2**20])[0])


kinds = pytest.mark.parametrize("kind", [data_parallel, elastic])
models = pytest.mark.parametrize(
    ("model", "dtype"), [("7B", torch.float32), ("70B", torch.bfloat16)]
)


@kinds
@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("ranks", [6, 16])
def test_each_message_is_aligned_and_stays_on_the_gpus(kind, model, dtype, ranks):
    group = summed(kind, model, ranks, dtype)
    assert group.messages
    assert all(part.storage_offset() * part.itemsize % 16 == 0 for part in group.messages)
    assert all(part.is_meta for part in group.messages)
    assert group.host_bytes <= 32 * 1024


@kinds
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("model", MODELS)
def test_the_fast_sum_takes_at_most_twice_the_launches_of_ddp(kind, model, dtype):
    group = summed(kind, model, 16, dtype, "fast")
    assert 0 < group.launches <= 2 * launches_of_ddp(model, dtype)
    assert all(part.is_meta and part.storage_offset() == 0 for part in group.messages)


@kinds
@pytest.mark.parametrize("model", MODELS)
def test_the_ordered_sum_on_one_host_takes_at_most_twice_the_launches_of_ddp(kind, model):
    launches = summed(kind, model, 6, torch.float32).launches
    assert launches <= 2 * launches_of_ddp(model, torch.float32)


@pytest.mark.integration
@kinds
@pytest.mark.parametrize(("model", "rank", "factor"), [("7B", 3, 6), ("7B", 11, 6), ("70B", 3, 12)])
def test_the_ordered_sum_between_two_hosts_takes_a_few_launches_per_bucket(
    kind, model, rank, factor
):
    launches = summed(kind, model, 16, torch.float32, rank=rank).launches
    assert launches <= factor * launches_of_ddp(model, torch.float32)


def test_a_job_of_an_earlier_arithmetic_keeps_its_cuts(monkeypatch):
    group = CountingGroup(8, 3)
    monkeypatch.setattr(arithmetic_flags, "_version", 3)
    data_parallel(group, parameters("7B", torch.float32), "deterministic")
    assert 4 * (4096 * 4096 // 8 + 1) in set(map(len, group.messages))
    assert group.launches == 28


@pytest.mark.parametrize(("width", "counts"), [(2048, [2, 2, 2]), (2047, [1, 2, 2, 1])])
def test_a_bias_joins_its_weight_unless_that_changes_an_alignment(width, counts):
    model = nn.Sequential(*(nn.Linear(width, width, device="meta") for _ in range(3)))
    buckets = layout.make_buckets(model.parameters(), 1, 4, by_layer=True)
    assert [len(bucket.parameters) for bucket in buckets] == counts
