"""Reading ahead: what is fetched when, what stays in memory, and stores that are away or changed."""

from __future__ import annotations

import subprocess
import sys
import threading

import pytest

from distroml.errors import DataAway, DatasetChanged
from distroml.model.datasets.dataset import Lanes
from distroml.runtime.datasets.order.permutation import Schedule
from distroml.runtime.datasets.reading import decoded, feed, waits
from distroml.runtime.datasets.reading.dataset import Dataset
from distroml.runtime.datasets.reading.feed import Feed
from tests.runtime.datasets.samples import write_dataset

NARROW = Lanes(count=4, window_chunks=2)


def feed_of(*members, batch_size=16, **options):
    dataset = Dataset(members)
    return Feed(dataset, Schedule(len(dataset), batch_size), 0, **options)


def numbers(shares):
    return [sample["number"] for share in shares for sample in share.samples]


@pytest.fixture
def forgetful(monkeypatch):
    """Chunks leave memory as soon as they are released."""
    monkeypatch.setattr(decoded, "IDLE_BYTES", 0)


@pytest.mark.integration
def test_an_epoch_fetches_each_chunk_once_and_holds_few(member, forgetful, monkeypatch):
    monkeypatch.setattr(feed, "AHEAD_STEPS", 2)
    one = member(samples=4000, lanes=NARROW)
    reader, seen, held = feed_of(one, end_step=250), [], 0
    for step in range(250):
        seen += numbers(reader.take(step, [0], 1))
        held = max(held, len(reader._chunks._held))
    assert sorted(seen) == list(range(4000))
    assert len(one.supply.fetched) <= one.index.extent.chunks + 3  # those on a border of lanes
    assert held <= 4 * 2 * 3 < one.index.extent.chunks / 10


def test_the_coming_steps_need_no_store(member):
    one = member(lanes=NARROW)
    reader = feed_of(one)
    reader.take(0, [0], 1)
    one.supply.until(lambda: len(one.supply.fetched) == len(reader._chunks._held), "read-ahead")
    one.supply.is_away = True
    assert all(len(numbers(reader.take(step, [0], 1))) == 16 for step in range(1, feed.AHEAD_STEPS))
    reader.close()


def test_read_ahead_keeps_to_its_bytes_and_to_the_last_step(member, monkeypatch):
    one = member(lanes=NARROW)
    reader = feed_of(one, batch_size=4, end_step=1)
    reader.take(0, [0], 1)
    assert len(reader._chunks._held) == 4
    monkeypatch.setattr(feed, "AHEAD_BYTES", 1)
    reader = feed_of(one, batch_size=64)
    reader.take(0, [0], 1)
    assert len(reader._prefetched) == 2


def test_a_successor_reads_nothing_of_the_steps_before(member):
    one = member(samples=4000, lanes=NARROW)
    shares = feed_of(one, end_step=201).take(200, [1], 4)
    assert len(one.supply.fetched) <= 4
    assert numbers(shares) == shares[0].ids.tolist()


def test_steps_come_again_and_shards_change_hands(member, forgetful):
    one = member()
    whole = feed_of(one)
    expected = [whole.take(step, range(4), 4) for step in range(8)]
    reader = feed_of(one)
    for step, shards in [(0, [1]), (1, [1]), (1, [1]), (2, [1, 3]), (7, [0]), (3, [0]), (4, [0])]:
        assert numbers(reader.take(step, shards, 4)) == numbers(expected[step][s] for s in shards)


def test_a_shard_without_samples_gets_a_stand_in(member):
    shares = feed_of(member(samples=18)).take(1, range(4), 4)
    assert [share.is_stand_in for share in shares] == [False, False, True, True]
    assert numbers(shares[2:3]) == numbers(shares[:2])


@pytest.mark.integration
def test_a_store_that_is_away_costs_time_only(member):
    one = member()
    expected = numbers(feed_of(member("b")).take(3, [0], 1))
    one.supply.is_away = True

    def come_back():
        one.supply.is_away = one.supply.failures < 3

    assert numbers(feed_of(one).take(3, [0], 1, come_back)) == expected
    assert one.supply.failures >= 3


def test_a_wait_can_be_left_and_taken_up_again(member):
    one = member()
    reader, one.supply.is_away = feed_of(one), True

    def leave():
        raise InterruptedError

    with pytest.raises(InterruptedError), waits.checking(leave):
        reader.take(0, [0], 1)
    one.supply.is_away = False
    assert len(numbers(reader.take(0, [0], 1))) == 16


def test_a_wait_is_bounded_and_names_file_and_cause(member, monkeypatch):
    monkeypatch.setattr(waits, "AWAY_LIMIT_S", 0.0)
    one = member()
    reader, one.supply.is_away = feed_of(one), True
    failed = lambda: one.supply.until(lambda: one.supply.failures > 16, "retries")  # noqa: E731
    with pytest.raises(DataAway, match=r"jsonl' of a@1 for \d+ s. The bucket answers 503"):
        reader.take(0, [0], 1, failed)
    reader.close()


def test_a_call_is_repeated_while_its_store_is_away():
    answers = [DataAway("no"), DataAway("no"), DatasetChanged("gone"), "here"]

    def call():
        if isinstance(answer := answers.pop(0), Exception):
            raise answer
        return answer

    with pytest.raises(DatasetChanged):
        waits.with_retries(call)
    assert waits.with_retries(call) == "here"


@pytest.mark.integration
def test_a_replaced_file_is_refused_by_the_step_that_needs_it(member, tmp_path):
    one = member(lanes=Lanes(count=1, window_chunks=1))
    ids = [feed_of(member("b", lanes=one.lanes)).take(n, [0], 1)[0].ids for n in (0, 20)]
    name = one.index.place_of(ids[1][0])[0]
    assert name != one.index.place_of(ids[0][0])[0]
    path = tmp_path / "a" / name
    path.write_bytes((kept := path.read_bytes()).replace(b"number", b"NUMBER"))
    reader = feed_of(one)
    reader.take(0, [0], 1)
    with pytest.raises(DatasetChanged, match=name):
        reader.take(20, [0], 1)
    path.write_bytes(kept)
    reader.close()
    assert numbers(reader.take(20, [0], 1)) == ids[1].tolist()


def test_the_cursor_names_what_each_shard_reads_next(member):
    members = member(weight=3), member("b", samples=40, first=1000)
    reader = feed_of(*members)
    places = reader.places(30, 2)
    assert not any(one.supply.fetched for one in members)
    assert reader.drawn(30) == [360, 120]
    for shard, share in enumerate(reader.take(30, [0, 1], 2)):
        first = next(number for number in numbers([share]) if number < 1000)
        place = next(one for one in places if (one.shard, one.dataset) == (shard, "a@1"))
        assert (place.id, place.epoch) == (first, 0)
        assert (place.file, place.sample) == members[0].index.place_of(first)
    assert {one.epoch for one in places if one.dataset == "b@1"} == {3}


def test_a_fetch_that_stalls_holds_up_no_other(member, monkeypatch):
    one, stalled, may_go = member(), threading.Event(), threading.Event()
    fetch = one.supply.fetch

    def stalling(span):
        if span == one.index.span(0):
            stalled.set()
            may_go.wait(60)
        return fetch(span)

    monkeypatch.setattr(one.supply, "fetch", stalling)
    monkeypatch.setattr(waits, "AWAY_LIMIT_S", 10.0)
    chunks = decoded.DecodedChunks([one])
    try:
        chunks.hold([0])
        assert stalled.wait(30)
        assert chunks.get([1])[0][0]["number"] == one.index.first_id(1)
    finally:
        may_go.set()


ENDS_EARLY = """
import itertools, sys, threading, distroml
from distroml.runtime.datasets.reading import decoded
rows_of, calls, busy = decoded.rows_of, itertools.count(), threading.Event()

def slowly(*chunk):
    if next(calls) == 1:
        busy.set()
        while threading.main_thread().is_alive():
            rows_of(*chunk)
        for _ in range(200):
            rows_of(*chunk)
        print("decoded", flush=True)
    return rows_of(*chunk)

decoded.rows_of = slowly
chunks = decoded.DecodedChunks(distroml.dataset(sys.argv[1], chunk_bytes=256).members)
chunks.hold(range(32))
busy.wait()
"""


@pytest.mark.integration
def test_a_program_may_end_while_chunks_are_decoded(tmp_path):
    """The interpreter would end such a thread within pyarrow, which aborts the process."""
    files = write_dataset("parquet", tmp_path, samples=512)
    done = subprocess.run(
        [sys.executable, "-c", ENDS_EARLY, files], capture_output=True, text=True, timeout=60
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "decoded\n", "")
