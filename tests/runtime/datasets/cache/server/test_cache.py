"""The cache on disk, what it drops first, and the one that processes outside of jobs share."""

import errno
import gc
import multiprocessing
import os
import pickle
import random
import shutil
from collections import OrderedDict
from pathlib import Path

import pytest

from distroml.errors import ConfigError
from distroml.runtime.datasets.cache import by_hash, disk_cache
from distroml.runtime.datasets.cache.disk_cache import DiskCache
from distroml.runtime.datasets.cache.eviction import NOBODY, EvictionPolicy
from distroml.runtime.datasets.index import hash_of
from distroml.runtime.datasets.reading.opening import own_supply
from tests.runtime.datasets.cache.server.world import Data, fresh_url, ranges

CHUNKS = [bytes([number]) * 100 for number in range(20)]


def on_disk(directory):
    return sum(path.stat().st_size for path in directory.rglob("*") if path.is_file())


def filled(cache, chunks=CHUNKS):
    for chunk in chunks:
        cache.put(hash_of(chunk), chunk, "job")
    return cache


@pytest.mark.parametrize("shuffles", [False, True])
def test_a_cache_a_little_smaller_than_the_data_hits_nearly_always(shuffles):
    ledger, order, rng = EvictionPolicy(), [bytes([one]) for one in range(110)], random.Random(1)
    ledger.reconsider(lambda *_: True, 5)
    for epoch in range(5):
        hits = 0
        for digest in rng.sample(order, len(order)) if shuffles else order:
            if digest in ledger:
                hits += 1
            else:
                ledger.evict_for(1, 100)
            ledger.used(digest, 1, "job")
        assert hits >= 93 if epoch else hits == 0


def test_chunks_go_in_the_order_unneeded_needed_working_set():
    ledger = EvictionPolicy()
    ledger.used(b"ahead", 1, NOBODY)
    ledger.used(b"old", 1, "ended")
    ledger.reconsider(lambda digest, user: digest == b"ahead" or user == "job", 2)
    for digest in (b"1", b"2", b"3", b"4"):
        ledger.used(digest, 1, "job")
    ledger.used(b"preview", 1, NOBODY)
    ledger.used(b"1", 1, NOBODY)
    assert ledger.evict_for(1, 1) == [b"old", b"preview", b"2", b"1", b"ahead", b"3", b"4"]
    assert ledger.size_bytes == 0


def test_a_row_of_many_pages_keeps_its_order(monkeypatch):
    monkeypatch.setattr(by_hash, "PAGE_ENTRIES", 8)
    row, model, rng = by_hash.OrderedHashMap(), OrderedDict(), random.Random(1)
    for turn in range(2000):
        entries = [(bytes([one]), str(turn)) for one in rng.sample(range(100), 3)]
        for digest, _ in entries:
            assert row.remove(digest) == (model.pop(digest, None) is not None)
        if rng.random() < 0.3:
            row.prepend(entries)
            model = OrderedDict([*reversed(entries), *model.items()])
        else:
            row.append(*entries[0])
            model.update(entries[:1])
        expected = list(model.items())
        assert [entry for page in row.pages() for entry in page] == expected
        assert (row.first(), row.last()) == (expected[0], expected[-1])


def test_a_ledger_has_no_large_container():
    """Python grows and frees one in a single call, while the node's event loop stands still."""
    ledger = EvictionPolicy()
    for number in range(10_000):
        ledger.used(hash_of(b"%d" % number), 1, NOBODY)
    ledger.reconsider(lambda digest, _: digest[0] < 128, 0)
    parts = [ledger]
    for part in parts:
        parts += [one for one in gc.get_referents(part) if not isinstance(one, type | bytes | int)]
    assert len(ledger) == 10_000
    assert max(len(one) for one in parts if isinstance(one, dict | list)) <= by_hash.PAGE_ENTRIES


def test_a_restart_drops_the_least_recently_used(tmp_path):
    filled(DiskCache(tmp_path, 10_000))
    for used_at, chunk in enumerate(CHUNKS):
        name = hash_of(chunk).hex()
        os.utime(tmp_path / name[:2] / name[2:], (used_at, used_at))
    cache = DiskCache(tmp_path, 500)
    cache.count()
    assert [chunk for chunk in CHUNKS if hash_of(chunk) in cache] == CHUNKS[-5:]


def test_a_restart_counts_what_is_there_and_keeps_to_the_new_budget(tmp_path):
    filled(DiskCache(tmp_path, 10_000))
    folder = next(tmp_path.iterdir())
    (half := folder / "1-abc.tmp").write_bytes(b"half")
    (foreign := folder / "notes.txt").touch()

    cache = DiskCache(tmp_path, 500)
    cache.count()
    assert cache.size_bytes == on_disk(tmp_path) == 500
    assert sum(cache.get(hash_of(chunk), "job") == chunk for chunk in CHUNKS) == 5
    assert (half.exists(), foreign.exists()) == (False, True)


def test_a_cache_that_is_removed_begins_anew(tmp_path):
    cache = filled(DiskCache(tmp_path / "chunks", 10_000))
    shutil.rmtree(cache.directory)
    assert cache.get(hash_of(CHUNKS[0]), "job") is None
    filled(cache, CHUNKS[:2])
    assert cache.size_bytes == on_disk(tmp_path) == 200


def test_a_failing_disk_leaves_nothing_and_raises_nothing(tmp_path, monkeypatch):
    def full(path, data):
        path.touch()
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(Path, "write_bytes", full)
    cache = filled(DiskCache(tmp_path, 10_000))
    assert (cache.size_bytes, cache.counts["not_written"]) == (0, len(CHUNKS))
    assert not list(tmp_path.glob("*/*"))


def test_cache_leaves_the_disk_reserve_free(tmp_path, monkeypatch):
    free_bytes = 1000
    monkeypatch.setattr(disk_cache, "spare_bytes", lambda _: free_bytes - on_disk(tmp_path))
    cache = filled(DiskCache(tmp_path, 10_000))
    assert on_disk(tmp_path) == 1000
    free_bytes = 0
    filled(cache, CHUNKS[:1])
    assert on_disk(tmp_path) == 0


def _read(supply, data, chunks):
    assert [supply.fetch(data.spans[at]) for at in chunks] == [data.chunks[at] for at in chunks]


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_processes_outside_of_jobs_share_a_cache_within_its_budget(proxy, tmp_path):
    data = Data(fresh_url(proxy), count=32)
    environ = {"XDG_CACHE_HOME": str(tmp_path), "DISTROML_CACHE_BYTES": "24000"}
    supply = own_supply(data.version.url, environ)
    _read(supply, data, [0])
    fork = multiprocessing.get_context("fork")
    readers = [fork.Process(target=_read, args=(supply, data, range(at, 32, 2))) for at in (0, 1)]
    for reader in readers:
        reader.start()
    for reader in readers:
        reader.join(60)
    assert [reader.exitcode for reader in readers] == [0, 0]
    assert 20_000 <= on_disk(tmp_path / "distroml" / "chunks") <= 26_000

    proxy.forget()
    _read(pickle.loads(pickle.dumps(supply)), data, range(32))
    assert 6 <= ranges(proxy) <= 16


@pytest.mark.integration
def test_variables_move_the_cache_or_turn_it_off(proxy, tmp_path):
    data, environ = Data(fresh_url(proxy)), {"DISTROML_CACHE_DIR": str(tmp_path)}
    _read(own_supply(data.version.url, environ | {"DISTROML_CACHE_BYTES": "0"}), data, [0])
    assert not os.listdir(tmp_path)
    for _ in range(2):
        _read(own_supply(data.version.url, environ), data, [0])
    assert (ranges(proxy), on_disk(tmp_path)) == (2, 1000)
    with pytest.raises(ConfigError, match="DISTROML_CACHE_BYTES must be a number of bytes"):
        own_supply(data.version.url, {"DISTROML_CACHE_BYTES": "-1"})
