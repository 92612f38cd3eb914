"""Read-ahead and failover, which checkpoints and blobs share."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import dataclass

import pytest

from distroml.runtime.storage.peers.download import (
    WINDOW,
    BadCopy,
    MissingCopy,
    failover,
    read_ahead,
    read_chunks,
)
from distroml.runtime.storage.peers.rpc import RpcError

DATA = bytes(range(95))


@dataclass
class Memory:
    data: bytes | None
    fails_at: int = len(DATA)
    read_bytes: int = 10

    async def read_range(self, name: str, offset: int, length: int) -> bytes | None:
        if offset >= self.fails_at:
            raise RpcError("unavailable")
        return None if self.data is None else self.data[offset : offset + length]


async def test_the_next_source_resumes_where_one_failed() -> None:
    first, second, received = Memory(DATA, fails_at=30), Memory(DATA), bytearray()
    failures: list[tuple[Memory, int]] = []

    async def sources() -> AsyncGenerator[Memory]:
        yield first
        yield second
        pytest.fail("the file is complete")

    async def take(source: Memory) -> bool:
        async for (data,) in read_chunks(source, "file", len(received), len(DATA)):
            received.extend(data)
        return True

    found = await failover(sources(), take, lambda one, _: failures.append((one, len(received))))
    assert found is second
    assert failures == [(first, 30)]
    assert received == DATA


@pytest.mark.parametrize(("data", "kind"), [(None, MissingCopy), (DATA[:42], BadCopy)])
async def test_a_missing_copy_is_distinct_from_a_short_one(
    data: bytes | None, kind: type[BadCopy]
) -> None:
    with pytest.raises(BadCopy) as raised:
        _ = [parts async for parts in read_chunks(Memory(data), "file", 0, len(DATA))]
    assert raised.type is kind


@pytest.mark.parametrize("batch", [1, WINDOW])
async def test_read_ahead_is_bounded_and_cancelled_on_close(batch: int) -> None:
    running: set[int] = set()

    async def read(number: int) -> int:
        if number >= batch:
            running.add(number)
            try:
                await asyncio.Event().wait()
            finally:
                running.remove(number)
        return number

    async with aclosing(read_ahead(map(read, range(100)), batch=batch)) as results:
        assert await anext(results) == list(range(batch))
        await asyncio.sleep(0)
        assert running == set(range(batch, batch + WINDOW))
    assert not running
