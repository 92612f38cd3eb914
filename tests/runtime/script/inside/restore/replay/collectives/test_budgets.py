"""What a step of a large model asks of NCCL, counted on the meta device, and of Gloo."""

from __future__ import annotations

from functools import partial, reduce

import msgspec
import pytest
import torch
import torch.distributed as dist
from torch import Tensor

from distroml.runtime.script.inside.restore.replay.collectives.device_sum import (
    MAX_BATCH_BYTES,
    DeviceSum,
)
from distroml.runtime.script.inside.restore.replay.collectives.headers import Comparison
from distroml.runtime.script.inside.restore.replay.collectives.holders import HOLDERS
from distroml.runtime.script.inside.restore.replay.collectives.operation import (
    Kind,
    Operation,
    tensor_of,
)
from distroml.runtime.script.inside.restore.replay.collectives.transport import Transport
from distroml.runtime.script.inside.restore.replay.recovery.custody import Custody
from distroml.runtime.script.inside.restore.replay.snapshots.snapshot import Note
from tests.runtime.script.inside.restore.replay.collectives.mailboxes import MailGroup, run_on
from tests.runtime.training.gradients.test_budgets import (
    GPUS_PER_HOST,
    LAYERS,
    MODELS,
    CountingGroup,
    parameters,
)

META = torch.device("meta")
STATE_BYTES = 10 * 1024
"""A rank's generator states."""


class CountingHosts(CountingGroup):
    def __init__(self, world_size, rank):
        super().__init__(world_size, rank)
        self.between_hosts_bytes, self.peers = 0, set()

    def post(self, sends, receives, route):
        self.peers |= {rank for _, rank in (*sends, *receives)}
        for values, rank in sends:
            if rank // GPUS_PER_HOST != self.rank // GPUS_PER_HOST:
                self.between_hosts_bytes += values.nbytes
        return super().post(sends, receives, route)


def buckets_of_ddp(model: str, dtype: torch.dtype) -> list[Tensor]:
    """Each is one launch of DDP. Their lengths are odd, as after a layer with a single output."""
    tensors = parameters(model, dtype)[::-1]
    groups, _ = dist._compute_bucket_assignment_by_size(tensors, [2**20, 25 * 2**20])
    return [tensors[0].new_empty(1 + sum(tensors[at].numel() for at in each)) for each in groups]


def summed(buckets: list[Tensor], ranks: int, rank: int) -> CountingHosts:
    group = CountingHosts(ranks, rank)
    adder = DeviceSum(group, META, [each // GPUS_PER_HOST for each in range(ranks)])
    sums = adder.enqueue(buckets)
    assert group.peers <= adder.peers, "only those are connected beforehand"
    assert [(len(each), each.device) for each in sums] == [(len(each), META) for each in buckets]
    return group


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize(("ranks", "rank"), [(6, 3), (16, 3), (16, 11), (24, 11)])
@pytest.mark.parametrize("model", MODELS)
def test_any_batch_is_aligned_and_takes_at_most_twice_the_launches_of_ddp(
    model: str, ranks: int, rank: int, dtype: torch.dtype
) -> None:
    buckets = buckets_of_ddp(model, dtype)
    for count in (1, 2, 4):
        group = summed(buckets[:count], ranks, rank)
        assert 0 < group.launches <= 2 * count
        assert all(each.storage_offset() % 16 == 0 and each.is_meta for each in group.messages)


@pytest.mark.parametrize("rank", [3, 11])
def test_a_batch_crosses_between_two_hosts_once_in_each_direction(rank: int) -> None:
    batch = buckets_of_ddp("7B", torch.float32)[:2]
    size_bytes = sum(bucket.nbytes for bucket in batch)
    assert size_bytes <= MAX_BATCH_BYTES
    sent_bytes = summed(batch, 16, rank).between_hosts_bytes
    assert GPUS_PER_HOST * sent_bytes == pytest.approx(size_bytes, rel=0.001)


@pytest.mark.integration
@pytest.mark.parametrize("rank", [3, 259, 511])
@pytest.mark.parametrize("bucket", [0, 1], ids=["small", "large"])
def test_on_64_hosts_a_gpu_has_ten_peers_and_a_host_sends_a_batch_twice(
    rank: int, bucket: int
) -> None:
    batch = sorted(buckets_of_ddp("70B", torch.bfloat16), key=len)[-bucket:][:1]
    group = summed(batch, 512, rank)
    assert len(group.peers) <= GPUS_PER_HOST + 2
    assert GPUS_PER_HOST * group.between_hosts_bytes <= 2.001 * batch[0].nbytes
    assert group.launches <= 2 * 64 + 4
    assert all(each.storage_offset() % 16 == 0 for each in group.messages)


@pytest.mark.integration
@pytest.mark.parametrize(
    "host_of", [lambda rank: rank // 8, lambda rank: 9 if rank == 11 else rank % 5]
)
def test_many_gpus_add_in_rank_order_whatever_the_placement_and_the_batches(host_of) -> None:
    hosts = [*map(host_of, range(36))]
    buckets = [torch.randn(len(hosts), length).bfloat16() for length in (1, 1001, 77)]

    def work(group: MailGroup) -> set[int]:
        adder = DeviceSum(group, torch.device("cpu"), hosts)
        own = [rows[group.rank] for rows in buckets]
        singly = torch.cat([adder.enqueue([bucket])[0].clone() for bucket in own])
        expected = torch.cat([reduce(torch.add, rows) for rows in buckets])
        assert singly.equal(expected)
        assert torch.cat(adder.enqueue(own)).equal(expected)
        assert group.talked_to <= adder.peers
        return adder.peers

    peers = run_on(hosts, work)
    assert all(rank in peers[peer] for rank, each in enumerate(peers) for peer in each)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("model", "layers", "ranks", "most_peers", "most_bytes", "mean_bytes"),
    [("7B", 32, 16, 9, 250_000, 100_000), ("70B", 80, 512, 21, 1_200_000, 160_000)],
)
def test_in_a_step_a_rank_sends_little_over_gloo_and_to_few(
    model: str, layers: int, ranks: int, most_peers: int, most_bytes: int, mean_bytes: int
) -> None:
    """At worst, each bucket is a batch of its own, with a header and a confirmation."""
    buckets = buckets_of_ddp(model, torch.bfloat16)
    batches = len(buckets) * layers // LAYERS
    notes = msgspec.msgpack.encode([Note(1, 2**63, 2**62, own=bytes(STATE_BYTES))])
    comparison = Comparison([1], [2**63, 2**62, None], {bytes(16)}, set(), "")

    class OnGpus(Transport):
        def _on_devices(self, operations):
            self.barrier()
            return [operation.sent for operation in operations]

    def work(group: MailGroup) -> tuple[int, int, int]:
        line, keep = OnGpus(group, group.ranks, "world"), partial(Custody().keep, group, 1, 0)
        line.exchange([Operation(Kind.AGREEMENT)], None, None, keep)
        group.reset()
        first = Operation(
            Kind.FIRST_GRADIENT, tensor_of(b"9" * 19), notes=notes, comparison=comparison
        )
        for operation in (first, Operation(Kind.REDUCE, torch.ones(1), reduction="SUM")):
            line.exchange([operation], None, None, keep)
        once_bytes, messages = group.sent_to.total(), group.messages
        line.exchange(
            [Operation(Kind.GRADIENTS, buckets[-1], None, "SUM", False)], None, None, keep
        )
        step_bytes = once_bytes + batches * (group.sent_to.total() - once_bytes)
        return len(group.talked_to), step_bytes, group.messages - messages

    hosts = [rank // GPUS_PER_HOST for rank in range(ranks)]
    peers, step_bytes, messages = zip(*run_on(hosts, work), strict=True)
    assert max(peers) <= most_peers
    assert max(step_bytes) <= most_bytes
    assert sum(step_bytes) / ranks <= mean_bytes
    assert sum(messages) / ranks <= HOLDERS + 4


@pytest.mark.integration
@pytest.mark.parametrize(("ranks", "per_host"), [(16, 16), (16, 8), (128, 2)])
def test_large_collectives_over_gloo_have_few_peers_and_the_bytes_of_a_ring(
    ranks: int, per_host: int
) -> None:
    sent = torch.ones(2**14)

    def work(group: MailGroup) -> list[tuple[int, int]]:
        line, found = Transport(group, group.ranks, "world"), []
        line.peers.hosts()
        group.reset()
        for operation in (
            Operation(Kind.GRADIENTS, sent, None, "SUM"),
            Operation(Kind.BROADCAST, sent, 0),
            Operation(Kind.GATHER, sent[: len(sent) * 4 // ranks]),
        ):
            line.exchange([operation], None, None, lambda backups: None)
            found.append(
                (sum(size > 2048 for size in group.sent_to.values()), group.sent_to.total())
            )
            group.reset()
        return found

    for counts in run_on([rank // per_host for rank in range(ranks)], work):
        for (peers, sent_bytes), times in zip(counts, (2, 2, 4), strict=True):
            assert peers <= 8
            assert sent_bytes <= times * sent.nbytes + 4096
