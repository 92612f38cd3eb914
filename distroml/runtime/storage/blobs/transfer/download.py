"""Verified download of blobs from a source: small blobs in batches, large ones in chunks."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Iterator, Mapping, Sequence
from contextlib import aclosing, suppress
from typing import Protocol

from distroml.model import trees
from distroml.runtime.storage.blobs.local.directory import NewBlob
from distroml.runtime.storage.blobs.local.disk import Disk
from distroml.runtime.storage.blobs.wire import MAX_PIECES, Piece
from distroml.runtime.storage.peers.download import BadCopy, Source, read_ahead, read_chunks

_log = logging.getLogger(__name__)


class BlobSource(Source, Protocol):
    """A source that can also read many small blobs at once."""

    @property
    def title(self) -> str:
        """The source's name in messages."""
        ...

    async def size(self, name: str) -> int | None: ...
    async def read(self, pieces: Sequence[Piece]) -> list[bytes | None]: ...
    async def verify_copy(self, name: str) -> None: ...


class Transfer:
    """A download of a set of blobs that can resume from another source. The caller must ``aclose`` it."""

    def __init__(self, disk: Disk, sizes: Mapping[str, int]) -> None:
        self._disk = disk
        self.missing = dict(sizes)
        self._begun: dict[str, NewBlob] = {}

    async def aclose(self) -> None:
        for blob in self._begun.values():
            await asyncio.shield(self._disk.run(blob.close))

    async def take_from(self, source: BlobSource) -> bool:
        """Download all missing blobs that ``source`` has intact; return whether the transfer is complete."""

        async def read(pieces: list[Piece]) -> tuple[list[Piece], list[bytes | None]]:
            return pieces, await source.read(pieces)

        small = {name: size for name, size in self.missing.items() if size <= source.read_bytes}
        async with aclosing(read_ahead(map(read, batches(small, source.read_bytes)))) as replies:
            async for [(pieces, parts)] in replies:
                stored = await self._disk.run(self._keep_right, pieces, parts)
                for piece, data in zip(pieces, parts, strict=True):
                    if piece.name in stored:
                        del self.missing[piece.name]
                    elif data is not None:
                        await report_damaged(source, piece.name)
        for name in [name for name in self.missing if name not in small]:
            await self._take_large(source, name)
        return not self.missing

    def _keep_right(self, pieces: Sequence[Piece], parts: Sequence[bytes | None]) -> set[str]:
        verified = [
            data
            for piece, data in zip(pieces, parts, strict=True)
            if data is not None and len(data) == piece.length and trees.name_of(data) == piece.name
        ]
        return set(self._disk.blobs.put_many(verified))

    async def _take_large(self, source: BlobSource, name: str) -> None:
        disk, size_bytes = self._disk, self.missing[name]
        if not await offers(source, name, size_bytes):
            return
        if name not in self._begun:
            self._begun[name] = await disk.run(disk.blobs.new)
        blob = self._begun[name]
        offset = blob.size_bytes
        async with aclosing(parts_of(source, name, offset, size_bytes)) as parts:
            async for data in parts:
                await disk.run(blob.write, data)
        if blob.name == name:
            await disk.run(disk.blobs.publish, blob)
            del self.missing[name]
        await disk.run(self._begun.pop(name).close)
        if name in self.missing and offset:  # the bad bytes may be from the previous source
            await self._take_large(source, name)
        elif name in self.missing:
            await report_damaged(source, name)


async def offers(source: BlobSource, name: str, size_bytes: int) -> bool:
    """Return whether a source has a blob of the expected size; report a wrong size as damage."""
    reported = await source.size(name)
    if reported not in (None, size_bytes):
        await report_damaged(source, name)
    return reported == size_bytes


async def report_damaged(source: BlobSource, name: str) -> None:
    _log.error("blobs: %s has a damaged copy of %s", source.title, name)
    await source.verify_copy(name)


async def parts_of(
    source: BlobSource, name: str, offset: int, size_bytes: int
) -> AsyncGenerator[bytes]:
    """Yield unverified chunks of a blob from ``offset``; stop early if the source's copy is short or gone."""
    with suppress(BadCopy):
        async with aclosing(read_chunks(source, name, offset, size_bytes)) as chunks:
            async for (data,) in chunks:
                yield data


def batches(sizes: Mapping[str, int], most_bytes: int) -> Iterator[list[Piece]]:
    """Group whole blobs into batches that each fit in one read request."""
    batch: list[Piece] = []
    total = 0
    for name, size in sizes.items():
        if batch and (len(batch) == MAX_PIECES or total + size > most_bytes):
            yield batch
            batch, total = [], 0
        batch.append(Piece(name, 0, size))
        total += size
    if batch:
        yield batch
