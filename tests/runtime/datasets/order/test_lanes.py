"""The order in lanes: each sample once, the same for any number of shards, and each shard on its own files."""

from __future__ import annotations

import hashlib
from fractions import Fraction

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from distroml.errors import NotBuilt
from distroml.model.datasets.dataset import Extent, Lanes
from distroml.runtime.datasets.order import lanes as lane_order
from distroml.runtime.datasets.order import paging, sums
from distroml.runtime.datasets.order.keyed import permuted
from distroml.runtime.datasets.order.lanes import LaneOrder
from distroml.runtime.datasets.order.mixing import MixedOrder, drawn_before, shares_of
from distroml.runtime.datasets.order.permutation import Schedule
from distroml.runtime.datasets.order.sizing import SEQUENTIAL, lanes_for, working_set_bytes

MIB = 1024**2
FILES = st.lists(st.lists(st.integers(1, 40), max_size=5), min_size=1, max_size=12).filter(any)
LANES = st.builds(Lanes, count=st.sampled_from([1, 2, 8, 64]), window_chunks=st.integers(1, 5))


def order_of(files, lanes, seed=0, digest="d"):
    rows = np.array([count for file in files for count in file], dtype=np.int64)
    owners = np.repeat(np.arange(len(files)), [len(file) for file in files])
    return LaneOrder(rows, owners, len(files), digest, seed, lanes)


def usual(files=128, seed=0, digest="d"):
    return order_of([[50] * 8] * files, Lanes(count=64, window_chunks=4), seed, digest)


def epoch_of(order, epoch):
    return order.locate(epoch, np.arange(order.samples))


def alone(order, batch_size, **options):
    schedule = Schedule(order.samples, batch_size, **options)
    return MixedOrder([order], [1.0], schedule), schedule.batches_per_epoch


@pytest.mark.parametrize("size", [1, 2, 3, 4, 5, 16, 17, 1000])
def test_a_window_is_permuted(size):
    found = permuted(np.arange(size), np.full(size, size), np.full(size, 7, np.uint64))
    assert sorted(found) == list(range(size))


@pytest.mark.integration
@given(FILES, LANES, st.integers(0, 3))
def test_an_epoch_has_each_sample_once_and_names_its_chunk(files, lanes, epoch):
    ids, chunks, _ = epoch_of(order := order_of(files, lanes), epoch)
    assert sorted(ids) == list(range(order.samples))
    ends = np.cumsum([count for file in files for count in file])
    assert (np.searchsorted(ends, ids, "right") == chunks).all()


@pytest.mark.integration
@given(FILES, LANES, st.integers(0, 3), st.data())
def test_any_position_is_found_without_those_before_it(files, lanes, epoch, data):
    whole = epoch_of(order_of(files, lanes), epoch).ids
    positions = data.draw(st.lists(st.integers(0, len(whole) - 1), min_size=1, max_size=4))
    fresh = order_of(files, lanes)
    assert [fresh.locate(epoch, np.array([one])).ids[0] for one in positions] == [*whole[positions]]


@pytest.mark.integration
@settings(max_examples=50)
@given(FILES, LANES, st.integers(1, 70), st.integers(1, 9))
def test_batches_are_the_same_for_any_number_of_shards(files, lanes, batch_size, count):
    mixed, steps = alone(order_of(files, lanes), batch_size)
    some = range(max(0, steps - 3), steps + 2)
    whole, cut = mixed.draws(some, [0], 1), mixed.draws(some, range(count), count)
    counts = np.repeat(np.ravel(cut.sizes) > 0, np.abs(np.ravel(cut.sizes)))
    assert cut.ids[counts].tolist() == whole.ids.tolist()


@pytest.mark.integration
@settings(max_examples=40, deadline=None)
@given(FILES, LANES, st.integers(0, 1), st.integers(1, 20))
def test_the_order_is_the_same_where_little_of_it_is_kept(files, lanes, epoch, kept):
    whole = epoch_of(order_of(files, lanes), epoch)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(lane_order, "KEPT_PIECES", kept)
        patch.setattr(lane_order, "ORDERED_PIECES", kept)
        patch.setattr(paging, "BLOCK_ROWS", 3)
        patch.setattr(sums, "PLAIN_COUNTS", 0)
        order = order_of(files, lanes)
        for _ in range(2):  # the second time from what the end has left
            assert np.array_equal(epoch_of(order, epoch), whole)


@pytest.mark.parametrize("largest", [1, 300, 2**20, 2**40])
def test_sums_in_little_memory_are_exact(largest, monkeypatch):
    monkeypatch.setattr(sums, "PLAIN_COUNTS", 0)
    counts = np.random.default_rng(0).integers(1, largest + 1, 200)
    found, begins, places = sums.PrefixSums(counts), np.append(0, counts.cumsum()), np.arange(201)
    assert found.before(places).tolist() == begins.tolist()
    assert found.find(begins).tolist() == places.tolist()
    assert found.find(begins[1:] - 1).tolist() == places[:-1].tolist()


def test_digest_seed_and_epoch_each_give_another_order():
    orders = [(usual(), 1), (usual(), 2), (usual(seed=1), 1), (usual(digest="e"), 1)]
    first, *others = (epoch_of(order, epoch).ids for order, epoch in orders)
    assert all((first == other).mean() < 0.01 for other in others)


def test_the_order_never_changes():
    """Runs that are resumed rely on it. Another order needs another name."""
    mixed = MixedOrder([usual(), usual(3, digest="e")], [0.7, 0.3], Schedule(52_400, 100))
    draws = mixed.draws(range(0, 1500, 50), range(3), 3)
    drawn = np.stack([draws.members, draws.epochs, draws.ids]).astype("<i8")
    assert hashlib.sha256(drawn.tobytes()).hexdigest()[:16] == "25c9f93f92c93317"


@pytest.mark.integration
@pytest.mark.parametrize(("batch_size", "count"), [(256, 8), (16, 4), (640, 5), (1024, 128)])
def test_a_shard_reads_its_own_chunks_in_every_epoch(batch_size, count):
    mixed, steps = alone(order := usual(), batch_size)
    for shard in (0, count // 2, count - 1):
        own = set(order.chunks_of_shard(shard, count).tolist())
        assert len(own) <= 1024 / count + 2 * 1024 / 64 * (64 % count > 0)
        opened = 0 if 16 % count == 0 else -(-1024 // batch_size)
        for some in (range(opened, steps), range(5 * steps, 6 * steps)):
            read = mixed.draws(some, [shard], count).chunks
            assert set(read.tolist()) <= own


@pytest.mark.parametrize("epoch", [0, 1])
def test_a_chunk_is_not_needed_beyond_its_reach_and_the_working_set_is_small(epoch):
    mixed, steps = alone(usual(), 256)
    draws = mixed.draws(range(epoch * steps, (epoch + 1) * steps), [0], 1)
    assert sorted(draws.ids) == list(range(51_200))
    step = np.arange(len(draws.ids)) // 256
    last = np.zeros(1024, dtype=np.int64)
    np.maximum.at(last, draws.chunks, step)
    assert (last[draws.chunks] <= step + draws.reach_steps).all()
    held = (step <= 100) & (step + draws.reach_steps > 100)
    assert len(set(draws.chunks[held].tolist())) <= 64 * 4


@pytest.mark.parametrize(("batch_size", "chunks"), [(256, 16), (512, 32), (1024, 64)])
def test_the_first_batch_needs_few_chunks_from_all_over_the_axis(batch_size, chunks):
    mixed, _ = alone(order := usual(), batch_size)
    first = mixed.draws(range(1), [0], 1).chunks
    assert len(set(first.tolist())) == chunks
    eighths = [np.isin(first, order.chunks_of_shard(shard, 8)).sum() for shard in range(8)]
    assert eighths == [batch_size // 8] * 8


def test_sorted_data_are_mixed_in_every_batch():
    """One file that is sorted by class, in chunks of which each has a single class."""
    order = order_of([[1000] * 10], lanes_for(extent(10, samples=10_000)))
    mixed, steps = alone(order, 100)
    classes = (mixed.draws(range(steps), [0], 1).ids // 1000).reshape(steps, 100)
    assert all(np.bincount(batch, minlength=10).min() >= 6 for batch in classes)


def test_without_shuffling_samples_come_as_they_lie():
    order = order_of([[3, 4], [], [5]], lanes_for(extent(3), shuffle=False))
    assert epoch_of(order, 2).ids.tolist() == list(range(12))


def test_an_unknown_order_is_refused():
    with pytest.raises(NotBuilt, match="lanes/2"):
        order_of([[1]], Lanes(order="lanes/2", count=1, window_chunks=1))


def test_a_billion_samples_are_sought():
    rows, files = np.full(100_000, 10_000), np.arange(100_000) // 10
    order = LaneOrder(rows, files, 10_000, "d", 0, Lanes(count=64, window_chunks=16))
    mixed, steps = alone(order, 4096)
    ids = mixed.draws(range(9 * steps + 12_345, 9 * steps + 12_346), [17], 64).ids
    assert len(set(ids.tolist())) == 64
    assert set((ids // 10_000).tolist()) <= set(order.chunks_of_shard(17, 64).tolist())


# --- mixes ---


@pytest.mark.integration
@given(st.lists(st.floats(1e-6, 1e3), min_size=1, max_size=6), st.integers(0, 10**15))
def test_each_position_of_a_mix_goes_to_one_dataset_and_the_shares_hold(weights, position):
    shares = shares_of(weights)
    before, after = drawn_before(position, shares), drawn_before(position + 1, shares)
    assert sorted(np.subtract(after, before)) == [0] * (len(weights) - 1) + [1]
    assert all(abs(n - position * s) < len(weights) for n, s in zip(before, shares, strict=True))


def test_weights_count_as_they_were_written():
    assert shares_of([0.7, 0.3]) == shares_of([7, 3]) == [Fraction(7, 10), Fraction(3, 10)]


@pytest.mark.integration
def test_each_dataset_of_a_mix_runs_through_its_own_epochs():
    orders = [usual(8), order_of([[7, 6]], Lanes(count=1, window_chunks=2))]
    draws = MixedOrder(orders, [3, 1], Schedule(3213, 40)).draws(range(250), range(3), 3)
    assert (draws.members[:3200].reshape(-1, 40).sum(axis=1) == 10).all()
    for member, order in enumerate(orders):
        own = draws.members == member
        assert draws.epochs[own].max() >= 2
        for epoch in range(draws.epochs[own].max()):
            assert sorted(draws.ids[own & (draws.epochs == epoch)]) == list(range(order.samples))


def test_a_shard_keeps_near_its_own_chunks_in_a_mix():
    orders = [usual(), usual(digest="e")]
    draws = MixedOrder(orders, [0.7, 0.3], Schedule(102_400, 1024)).draws(range(100), [1], 4)
    for member, order in enumerate(orders):
        own = np.isin(draws.chunks[draws.members == member], order.chunks_of_shard(1, 4))
        assert own.mean() > 0.98


# --- sizing ---


def extent(chunks, chunk_bytes=MIB, samples=None):
    return Extent(
        files=chunks,
        chunks=chunks,
        samples=samples or 1000 * chunks,
        size_bytes=chunks * chunk_bytes,
        largest_chunk_bytes=chunk_bytes,
    )


@pytest.mark.parametrize(
    ("size", "workers", "count", "window"),
    [
        (extent(10**6), 1, 64, 16),
        (extent(10**6), 64, 64, 16),
        (extent(10**6), 65, 128, 16),
        (extent(10**6), 1000, 1024, 16),
        (extent(5), 4, 64, 16),
        (extent(1, samples=600), 64, 8, 16),
        (extent(1, samples=1), 1, 1, 16),
        (extent(1000, 256 * MIB), 1, 16, 1),
        (extent(1000, 2048 * MIB), 1, 8, 1),
        (extent(1000, 256 * MIB), 32, 32, 1),
    ],
)
def test_lanes_follow_the_size_of_the_dataset_and_of_its_chunks(size, workers, count, window):
    assert lanes_for(size, workers=workers) == Lanes(count=count, window_chunks=window)


def test_the_working_set_follows_the_shards_of_a_host_and_never_exceeds_the_dataset():
    large, small = extent(10**6), extent(10)
    assert working_set_bytes(large, lanes_for(large), 8, 8) == 1537 * MIB
    assert working_set_bytes(large, lanes_for(large), 1, 8) == 193 * MIB
    assert working_set_bytes(small, lanes_for(small), 8, 8) == 10 * MIB
    assert (
        working_set_bytes(large, Lanes(order=SEQUENTIAL, count=1, window_chunks=1), 1, 8) < 3 * MIB
    )
