"""Streams a job's file to a client, from this node's disk or relayed from another source."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing

from blake3 import blake3

from distroml.errors import FilesAway
from distroml.model import Job
from distroml.model.trees import Entry, Tree
from distroml.runtime.storage.blobs.service import Blobs
from distroml.runtime.storage.blobs.transfer.download import (
    BlobSource,
    offers,
    parts_of,
    report_damaged,
)
from distroml.runtime.storage.blobs.transfer.sources import Search

VERIFIED_FIRST_BYTES = 32 * 1024**2
"""Maximum size of a file that is verified, and replaced if damaged, before streaming starts.

Clients would not wait for a larger file to be verified.
"""


async def contents(blobs: Blobs, job: Job | None, entry: Entry) -> AsyncGenerator[bytes]:
    """Yield the contents of a stored file of a job's working directory.

    If the hash does not match, an error is raised instead of yielding the last chunk. The damaged copy is then deleted,
    so a retry uses another.
    """
    disk, search = blobs.disk, blobs.fetcher.search(entry.blob, job)
    sizes = {entry.blob: entry.size_bytes}
    if entry.size_bytes <= VERIFIED_FIRST_BYTES:
        if not await disk.run(disk.blobs.verify, entry.blob):
            await blobs.fetcher.blobs(Tree(entries=(entry,)), sizes, search)
    elif await disk.run(disk.blobs.missing, sizes):
        async with aclosing(_relayed(await _holder(entry, search), entry)) as parts:
            async for part in parts:
                yield part
        return
    chunks = disk.blobs.chunks(entry.blob)
    while chunk := await disk.run(lambda: next(chunks, b"")):
        yield chunk


async def _holder(entry: Entry, search: Search) -> BlobSource:
    return await search.ask(
        entry.blob,
        lambda source: offers(source, entry.blob, entry.size_bytes),
        lambda: repr(entry.path),
    )


async def _relayed(source: BlobSource, entry: Entry) -> AsyncGenerator[bytes]:
    digest, held_back = blake3(), b""
    async with aclosing(parts_of(source, entry.blob, 0, entry.size_bytes)) as parts:
        async for part in parts:
            if held_back:
                yield held_back
            digest.update(held_back := part)
    if digest.hexdigest() != entry.blob:
        await report_damaged(source, entry.blob)
        raise FilesAway(
            f"The copy of {entry.path!r} at {source.title} was damaged or is gone; try again."
        )
    yield held_back
