"""Trees, uploads of code, and what nodes say about blobs."""

from __future__ import annotations

import contextlib
import posixpath
from collections.abc import AsyncIterator
from typing import Final

import msgspec

from distroml.errors import InvalidRequest, InvalidTree, NotFound
from distroml.http.views.files import file_at, file_list
from distroml.model import trees
from distroml.model.trees import Entry
from distroml.runtime.storage.blobs import wire
from distroml.runtime.storage.blobs.uploads import UploadStream
from distroml.runtime.storage.peers.messages import CHUNK_BYTES
from tests.fuzz.link_targets import pieces
from tests.fuzz.target import Target, caught

_NAME: Final = trees.name_of(b"data")
_UPLOAD: Final = trees.blob_header(_NAME, 4) + b"data" + trees.blob_header(_NAME, 0)


def tree(data: bytes) -> None:
    """No entry is outside of the directory or behind a link, and the API can show each."""
    found = caught(trees.decode, data, InvalidTree)
    if found is None:
        return
    assert trees.decode(trees.encode(found)) == found
    links = tuple(f"{entry.path}/" for entry in found.entries if entry.link)
    for entry in found.entries:
        assert posixpath.normpath(f"/run/{entry.path}") == f"/run/{entry.path}"
        assert not entry.path.startswith(links)
        with contextlib.suppress(NotFound):
            assert trees.is_name(file_at("job", found, entry.path).blob)
    assert file_list("job", found, path="", after="", limit=100).total_files == len(found.entries)


def _trees() -> list[bytes]:
    entries = [
        Entry(path="a/.../b", blob=_NAME, size_bytes=4, modified_ns=2**62),
        Entry(path="a/l", link="../a/.../b"),
        Entry(path="a/l./c"),
    ]
    return [trees.encode(trees.tree_of(entries[begin:])) for begin in range(4)]


def upload(data: bytes) -> None:
    """What is read does not depend on how the network has cut it."""
    assert _blobs_in(list(pieces(data))) == _blobs_in([data[1:]])


def _blobs_in(chunks: list[bytes]) -> list[tuple[str, bytes]]:
    found = []

    async def arriving() -> AsyncIterator[bytes]:
        for chunk in chunks:
            yield chunk

    async def read() -> None:
        stream = UploadStream(arriving())
        while header := await stream.header():
            found.append((header[0], await stream.read(header[1])))

    with contextlib.suppress(StopIteration, InvalidRequest):
        read().send(None)  # nothing in it waits, so it needs no event loop
    return found


def blobs_message(data: bytes) -> None:
    """Nothing but a blob can be named, and no more be asked for than fits into a frame."""
    match caught(wire.decode, data, ValueError):
        case wire.Have(name=name) | wire.Keep(tree=name) | wire.VerifyCopy(name=name):
            assert trees.is_name(name)
        case wire.Read(pieces=asked):
            assert all(trees.is_name(piece.name) for piece in asked)
            assert sum(abs(piece.length) for piece in asked) <= CHUNK_BYTES


def _messages() -> list[bytes]:
    made = (
        wire.Have(1, _NAME, True),
        wire.Holds(1, 4),
        wire.Read(2, (wire.Piece(_NAME, 0, CHUNK_BYTES // 2),) * 2),
        wire.Parts(2, [b"data", None]),
        wire.Keep(3, _NAME, "a"),
        wire.VerifyCopy(_NAME),
    )
    return [msgspec.msgpack.encode(one) for one in made]


TARGETS: Final = (
    Target("tree", tree, _trees),
    Target("upload", upload, lambda: [b"\x05" + _UPLOAD, b"\x3f" + _UPLOAD], 1),
    Target("blobs_message", blobs_message, _messages, 1),
)
