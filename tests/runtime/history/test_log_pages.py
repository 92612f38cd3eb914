"""Pages of logs against a plain sorted list."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from distroml.errors import InvalidRequest, NotFound
from distroml.runtime.history import log_files
from distroml.runtime.history.log_pages import Line, LogPages, LogRequest
from distroml.runtime.history.records import StreamKey, encode_log
from distroml.runtime.history.storage.limits import HistoryLimits
from distroml.runtime.history.storage.store import HistoryStore
from tests.runtime.history.histories import JOB, key

SMALL = HistoryLimits(segment_bytes=1024)
WORDS = ("loss", "Loss", "\x1b[31mLO\x1b[0mSS", "step", "ÄRGER", "a.*b", "", "x" * 300)


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_files, "BLOCK_BYTES", 200)


def write(store: HistoryStore, stream: StreamKey, at: float, *texts: str) -> list[Line]:
    first = store.next_seq(stream)
    store.append(stream, first, [encode_log(at, text) for text in texts])
    store.flush()
    return [Line(stream, seq, at, text) for seq, text in enumerate(texts, first)]


def fill(store: HistoryStore, rng: random.Random, generations: int = 7) -> list[Line]:
    lines, at = [], 0.0
    for generation in range(1, generations + 1):
        at += 1
        for _ in range(rng.randrange(40)):
            at += rng.choice((0, 0, 1))
            texts = rng.choices(WORDS, k=rng.randrange(1, 5))
            lines += write(store, key(rng.randrange(3), generation), at, *texts)
    return sorted(lines, key=lambda one: (one.key.generation, one.at, one.key.rank, one.seq))


async def read_all(nodes: list[LogPages], **asked: Any) -> list[Line]:
    """Each page from another node."""
    request, found = LogRequest(**asked), []
    for turn in range(5000):
        page = await nodes[turn % len(nodes)].read(JOB, request)
        assert len(page.lines) <= request.limit
        found = page.lines + found if request.backward else found + page.lines
        if not page.more:
            return found
        cursor = page.before if request.backward else page.after
        request = replace(request, cursor=cursor, line=None, at=None)
    raise AssertionError("the pages do not end")


@pytest.mark.integration
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("backward", [False, True])
async def test_pages_give_each_wanted_line_once(tmp_path: Path, seed: int, backward: bool) -> None:
    nodes = []
    for name, limits in (("a", SMALL), ("b", HistoryLimits())):
        store = HistoryStore(tmp_path / name, limits)
        lines = fill(store, random.Random(seed))
        nodes.append(LogPages(store, max_work=20_000))
    middle = lines[len(lines) // 2]
    cases: list[tuple[dict[str, Any], list[Line]]] = [
        ({}, lines),
        ({"rank": 1}, [one for one in lines if one.key.rank == 1]),
        ({"text": "loss"}, [one for one in lines if one.text in WORDS[:3]]),
        ({"text": "Loss", "match_case": True}, [one for one in lines if one.text == "Loss"]),
        ({"text": "ärger"}, [one for one in lines if one.text == "ÄRGER"]),
        ({"text": ".*"}, [one for one in lines if one.text == "a.*b"]),
        ({"since": 9, "until": middle.at}, [one for one in lines if 9 <= one.at < middle.at]),
        ({"at": middle.at}, [one for one in lines if (one.at < middle.at) == backward]),
        ({"line": middle.id}, lines[: len(lines) // 2] if backward else lines[len(lines) // 2 :]),
    ]
    for asked, expected in cases:
        assert await read_all(nodes, backward=backward, limit=37, **asked) == expected, asked
    assert len({one.id for one in lines}) == len(lines)


async def test_a_search_stops_when_it_has_done_enough(tmp_path: Path) -> None:
    store = HistoryStore(tmp_path, SMALL)
    rare = write(store, key(), 0, "rare")
    for at in range(200):
        write(store, key(at % 2), at, "x" * 100)
    pages = LogPages(store, max_work=2000)
    first = await pages.read(JOB, LogRequest(text="rare", backward=True))
    assert (first.lines, first.more) == ([], True)
    assert await read_all([pages], text="rare", backward=True, cursor=first.before) == rare


async def test_late_lines_and_clocks_that_go_back_lose_nothing(tmp_path: Path) -> None:
    store = HistoryStore(tmp_path, SMALL)
    pages = LogPages(store)
    lines = [
        line
        for at in (*range(50, 80), *range(30, 70))
        for rank in (0, 1)
        for line in write(store, key(rank), at, "line")
    ]
    for backward in (False, True):
        found = await read_all([pages], backward=backward, limit=7)
        assert sorted(one.id for one in found) == sorted(one.id for one in lines)
    end = (await pages.read(JOB, LogRequest(backward=True, limit=1))).after
    late = write(store, key(2), 1, "from a node that was away") + write(store, key(), 99, "new")
    assert await read_all([pages], cursor=end) == late


async def test_a_node_that_is_behind_does_not_make_a_reader_repeat(tmp_path: Path) -> None:
    ahead, behind = HistoryStore(tmp_path / "a"), HistoryStore(tmp_path / "b")
    write(ahead, key(0), 1, "one", "two")
    write(ahead, key(1), 1, "three")
    write(behind, key(0), 1, "one")
    cursor = (await LogPages(ahead).read(JOB, LogRequest())).after
    for store in (behind, ahead):
        page = await LogPages(store).read(JOB, LogRequest(cursor=cursor))
        assert page.lines == []
        cursor = page.after


async def test_dropped_lines_are_counted(tmp_path: Path) -> None:
    store = HistoryStore(tmp_path, replace(SMALL, log_stream_bytes=4096))
    pages = LogPages(store)
    lines = write(store, key(), 0, "first")
    early = await pages.read(JOB, LogRequest())
    assert (early.complete, early.kept, early.dropped) == (True, 1, 0)
    for at in range(100):
        lines += write(store, key(), at, "x" * 100)
    page = await pages.read(JOB, LogRequest(cursor=early.after))
    assert not page.complete
    assert page.dropped > 0
    assert page.lines == lines[page.dropped :]
    assert page.kept == len(page.lines)
    with pytest.raises(NotFound, match="old lines are dropped"):
        await pages.read(JOB, LogRequest(line=lines[0].id))


async def test_the_cursor_of_a_job_with_many_generations_stays_short(tmp_path: Path) -> None:
    store = HistoryStore(tmp_path)
    for generation in range(1, 60):
        for rank in range(4):
            write(store, key(rank, generation), generation, "line")
    page = await LogPages(store).read(JOB, LogRequest(at=30, limit=10))
    assert max(len(page.before), len(page.after)) < 150
    with pytest.raises(InvalidRequest, match="belongs to job"):
        await LogPages(store).read("job-2", LogRequest(cursor=page.after))
