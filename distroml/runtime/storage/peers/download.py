"""Downloads a file in chunks, with read-ahead and failover, for checkpoints and blobs alike.

Callers choose the sources and verify the bytes, since both depend on the format: a shard is verified
piece by piece, a blob by one hash.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Iterable
from contextlib import aclosing
from itertools import islice
from typing import Any, Protocol, TypeVar

from distroml.common.tasks import cancel_all
from distroml.runtime.storage.peers.rpc import RpcError

WINDOW = 4
"""Number of reads that one download has in flight."""
MAX_PROBLEMS = 4
"""Maximum number of source failures listed in an error message."""

_T = TypeVar("_T")
_S = TypeVar("_S")


class Source(Protocol):
    """A peer or shared-store directory to download from. Raises ``RpcError`` while it is unavailable."""

    @property
    def read_bytes(self) -> int:
        """The maximum size of one read."""
        ...

    async def read_range(self, name: str, offset: int, length: int) -> bytes | None:
        """Return a byte range of a file, truncated at its end, or None if the source does not have the file."""
        ...


class BadCopy(Exception):
    """A source's copy of a file is missing or truncated, so retrying that source is useless."""


class MissingCopy(BadCopy):
    """The source does not have the file any more."""


async def failover(
    sources: AsyncGenerator[_S],
    take: Callable[[_S], Awaitable[bool]],
    on_unavailable: Callable[[_S, RpcError], None],
) -> _S | None:
    """Call ``take`` with one source after the other until it returns True, and return that source.

    ``take`` keeps its progress between calls, so each source resumes where the last one failed.
    """
    async with aclosing(sources):
        async for source in sources:
            try:
                if await take(source):
                    return source
            except RpcError as error:
                on_unavailable(source, error)
    return None


def read_chunks(
    source: Source, name: str, offset: int, size_bytes: int, *, batch: int = 1
) -> AsyncGenerator[list[bytes]]:
    """Yield unverified chunks of a file from ``offset``, in lists of up to ``batch`` chunks.

    Raises:
        BadCopy: the source's copy is missing or too short.
    """

    async def read(at: int) -> bytes:
        length = min(source.read_bytes, size_bytes - at)
        data = await source.read_range(name, at, length)
        if data is None:
            raise MissingCopy
        if len(data) != length:
            raise BadCopy(f"it ends after {at + len(data)} bytes")
        return data

    return read_ahead(map(read, range(offset, size_bytes, source.read_bytes)), batch=batch)


async def read_ahead(
    reads: Iterable[Coroutine[Any, Any, _T]], *, batch: int = 1
) -> AsyncGenerator[list[_T]]:
    """Yield the results of ``reads`` in order, with up to ``WINDOW`` reads running ahead.

    The caller must close the generator.

    Args:
        reads: must be lazy, since reads after a failure are never awaited.
        batch: maximum number of results per yielded list. Only finished reads are batched, so a caller that falls
            behind catches up with fewer calls to its disk thread, at the cost of holding them in memory.
    """
    starting = map(asyncio.create_task, reads)
    running = deque(islice(starting, WINDOW))
    try:
        while running:
            results = [await running.popleft()]
            while len(results) < batch and running and running[0].done():
                results.append(running.popleft().result())
            running.extend(islice(starting, len(results)))
            yield results
    finally:
        await cancel_all(running)
