"""Code uploads: a client sends a tree and then the missing blobs, which are replicated before a submit."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import re
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import aclosing
from typing import Any, Concatenate, ParamSpec, TypeVar

from msgspec import Struct

from distroml.errors import (
    CodeMissing,
    FilesAway,
    FilesLost,
    InvalidRequest,
    InvalidTree,
    StoreError,
    Unavailable,
)
from distroml.model import trees
from distroml.model.trees import Tree
from distroml.runtime.storage.blobs import roots
from distroml.runtime.storage.blobs.local.directory import CHUNK_BYTES, MAX_OPEN_FILES, decode_tree
from distroml.runtime.storage.blobs.possession import Proofs, Sender
from distroml.runtime.storage.blobs.service import Blobs
from distroml.runtime.storage.blobs.transfer.sources import holders

MAX_HEADER_BYTES = 96
RECENT_TREES = 8
"""Number of a sender's most recent code trees whose files need not be uploaded again."""
_HEADER = re.compile(rb"([0-9a-f]{64}) ([0-9]{1,19})\n")
_HOW = (
    "'distroml submit' does that; in the API, POST /api/code and PUT /api/code/{name} at one node"
)

_P = ParamSpec("_P")
_T = TypeVar("_T")


class Upload(Struct, frozen=True, kw_only=True):
    """The progress of a code upload."""

    name: str
    files: int
    size_bytes: int
    missing: list[str]
    """Blobs that are yet to be sent."""


def _disk_errors_as_unavailable(
    step: Callable[Concatenate[Uploads, _P], Coroutine[Any, Any, _T]],
) -> Callable[Concatenate[Uploads, _P], Coroutine[Any, Any, _T]]:
    """Convert local disk errors to ``Unavailable`` if there are peers, so the client tries another node."""

    @functools.wraps(step)
    async def guarded(uploads: Uploads, /, *args: _P.args, **kwargs: _P.kwargs) -> _T:
        try:
            return await step(uploads, *args, **kwargs)
        except StoreError as error:
            if isinstance(error.__cause__, OSError) and uploads.has_peers:
                raise Unavailable(f"{error.detail} Until then, use another node.") from error
            raise

    return guarded


class Uploads:
    """Receives resumable code uploads from clients.

    If a ``sender`` is given, methods behave as if the cluster had only the blobs that the sender has proved to possess
    (see ``possession``).
    """

    def __init__(self, blobs: Blobs) -> None:
        self._blobs, self._disk = blobs, blobs.disk
        self._proofs = Proofs()

    @property
    def has_peers(self) -> bool:
        return bool(self._blobs.exchange.connected())

    @_disk_errors_as_unavailable
    async def offer(self, encoded: bytes, sender: Sender | None = None) -> Upload:
        """Store a code tree and report which blobs the client must send.

        If a peer has the complete tree and the sender may use all of it, the blobs are fetched from that peer instead.

        Raises:
            InvalidTree: the tree is malformed, or not acceptable as code.
        """
        blobs, disk = self._blobs, self._disk
        tree = await disk.run(lambda: trees.check_code(decode_tree(encoded)))
        name = await disk.run(disk.blobs.put_bytes, trees.encode(tree))
        if sender is not None:
            readable = await disk.blobs_of(sender.code[:RECENT_TREES])
            self._proofs.add(sender, (name, *readable.intersection(tree.blobs)))
        upload = await self._progress(name, tree, sender)
        proved = not self._proofs.missing(sender, name, tree.blobs)
        if upload.missing and proved and await self._is_at_peer(name):
            with contextlib.suppress(FilesLost, FilesAway):
                await blobs.bring(name, None)
            return await self._progress(name, tree, sender)
        return upload

    @_disk_errors_as_unavailable
    async def receive(
        self, name: str, chunks: AsyncIterator[bytes], sender: Sender | None = None
    ) -> Upload:
        """Receive blobs of a tree that was offered to this node, each preceded by its ``trees.blob_header``.

        Raises:
            CodeMissing: the tree was not offered to this node.
            InvalidRequest: the stream is malformed, or a blob is unexpected, repeated or has the wrong hash.
        """
        tree = None if self._proofs.missing(sender, name) else await self._disk.tree(name)
        if tree is None:
            raise CodeMissing(
                f"Node '{self._blobs.node}' does not know the code {name}; POST /api/code to this node first."
            )
        stream, expected = UploadStream(chunks), trees.check_code(tree).blobs
        small: list[bytes] = []
        while header := await stream.header():
            blob, size_bytes = header
            if expected.pop(blob, None) != size_bytes:
                raise InvalidRequest(
                    f"The code has no blob {blob} of {size_bytes} bytes, or it is sent twice; send those that are missing."
                )
            if size_bytes > CHUNK_BYTES:
                await self._receive_large(stream, tree, blob, size_bytes)
                self._proofs.add(sender, (blob,))
                continue
            small.append(await stream.read(size_bytes))
            _check(tree, blob, trees.name_of(small[-1]))
            self._proofs.add(sender, (blob,))
            if len(small) == MAX_OPEN_FILES or sum(map(len, small)) >= CHUNK_BYTES:
                await self._disk.run(self._disk.blobs.put_many, small)
                small = []
        await self._disk.run(self._disk.blobs.put_many, small)
        return await self._progress(name, tree, sender)

    @_disk_errors_as_unavailable
    async def secure(
        self, name: str, replicas: int | None = None, sender: Sender | None = None
    ) -> int:
        """Wait until a code tree is complete on this node and replicated; return its size in bytes.

        A sole voter does not wait for learners, since losing it would lose the job anyway. Background repair creates
        those copies later.

        Raises:
            CodeMissing: no reachable node has the complete tree.
            Unavailable: no other node stored a copy.
        """
        if not trees.is_name(name):
            raise CodeMissing(
                f"code: {name[:200]!r} is not the name of uploaded code. Send the directory first: {_HOW}.",
                field="code",
            )
        blobs = self._blobs
        try:
            if not await self._is_proved(name, sender):
                raise _incomplete(name)
            blobs.lease(name)
            size_bytes = sum(trees.check_code(await blobs.bring(name, None)).blobs.values())
            if blobs.voters == {blobs.node}:
                await self._disk.run(self._disk.blobs.sync)
                return size_bytes
            placed = await blobs.replicate(roots.code_root(name, replicas), None)
        except (FilesLost, FilesAway):
            raise _incomplete(name) from None
        except InvalidTree as error:
            raise InvalidTree(f"code: {error.detail}", field="code") from None
        if not placed.held:
            raise Unavailable(
                f"The code is only on node '{blobs.node}' and would be lost with it: {placed.why.rstrip('.')}. Try "
                "again when another node can take a copy."
            )
        return size_bytes

    async def _is_proved(self, name: str, sender: Sender | None) -> bool:
        if sender is None or name in sender.code:
            return True
        tree = None if self._proofs.missing(sender, name) else await self._disk.tree(name)
        return tree is not None and not self._proofs.missing(sender, name, tree.blobs)

    async def _progress(self, name: str, tree: Tree, sender: Sender | None) -> Upload:
        self._blobs.lease(name)
        blobs = tree.blobs
        wanted = self._proofs.missing(sender, name, blobs).union(await self._disk.claim(blobs))
        missing = [blob for blob in blobs if blob in wanted]
        return Upload(
            name=name, files=len(tree.entries), size_bytes=tree.size_bytes, missing=missing
        )

    async def _is_at_peer(self, name: str) -> bool:
        exchange = self._blobs.exchange
        async with aclosing(holders(exchange, exchange.connected(), name, whole=True)) as found:
            return await anext(found, None) is not None

    async def _receive_large(
        self, stream: UploadStream, tree: Tree, name: str, size_bytes: int
    ) -> None:
        disk = self._disk
        blob = await disk.run(disk.blobs.new)
        try:
            while left := size_bytes - blob.size_bytes:
                await disk.run(blob.write, await stream.read(min(left, CHUNK_BYTES)))
            _check(tree, name, blob.name)
            await disk.run(disk.blobs.publish, blob)
        finally:
            await asyncio.shield(disk.run(blob.close))


class UploadStream:
    """A parser of blob headers and contents in a chunked stream. Raises ``InvalidRequest`` on bad input."""

    def __init__(self, chunks: AsyncIterator[bytes]) -> None:
        self._chunks = chunks
        self._buffer = bytearray()

    async def header(self) -> tuple[str, int] | None:
        """Read the name and size of the next blob, or return None at the end of the stream."""
        await self._fill(MAX_HEADER_BYTES)
        if not self._buffer:
            return None
        start = bytes(self._buffer[:MAX_HEADER_BYTES])
        if (match := _HEADER.match(start)) is None:
            raise InvalidRequest(
                f"Each blob must begin with a line of its name, a space and its size, not with {start[:40]!r}."
            )
        del self._buffer[: match.end()]
        return match[1].decode(), int(match[2])

    async def read(self, size_bytes: int) -> bytes:
        await self._fill(size_bytes)
        if len(self._buffer) < size_bytes:
            raise InvalidRequest("The upload ends in the middle of a file; send it again.")
        data = bytes(self._buffer[:size_bytes])
        del self._buffer[:size_bytes]
        return data

    async def _fill(self, size_bytes: int) -> None:
        while len(self._buffer) < size_bytes and (chunk := await anext(self._chunks, b"")):
            self._buffer += chunk


def _incomplete(name: str) -> CodeMissing:
    return CodeMissing(
        f"code: no reachable node has all of {name}, or it is only in projects where you may not submit. "
        f"Send it again: {_HOW}.",
        field="code",
    )


def _check(tree: Tree, expected: str, actual: str) -> None:
    if actual != expected:
        path = next(entry.path for entry in tree.entries if entry.blob == expected)
        raise InvalidRequest(
            f"{path!r} has different contents than when it was listed. If it changed while it was sent, submit again."
        )
