"""Messages between nodes about copies of checkpoint files; every message may be lost, duplicated or late.

Whoever wants bytes asks for them, in pieces of bounded size: nobody is sent more than it can buffer. ``Keep`` asks a
node to fetch a file by itself, so there is one way only in which a file travels.
"""

from __future__ import annotations

import re
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from distroml.errors import UNDECODABLE, StoreError
from distroml.runtime.checkpoint.format.manifest import MAX_MANIFEST_BYTES
from distroml.runtime.checkpoint.format.shard_file import SHARD_FILE, Sha256
from distroml.runtime.storage.peers.messages import (
    CHUNK_BYTES,
    Failed,
    Kept,
    Node,
    Number,
    Size,
    Working,
)

MAX_FILES = 256
"""Most files in one ``Have``."""
MAX_PATHS = 4096
"""Most paths in one ``Listing``."""
MAX_SOURCES = 64
MAX_PATH_CHARS = 512
ABSENT = -1

_COPIED = re.compile(
    r"([A-Za-z0-9][A-Za-z0-9_-]{0,62})/[A-Za-z0-9][A-Za-z0-9_-]{0,62}/checkpoints/ckpt_step_\d{8,12}/"
    rf"({SHARD_FILE}|manifest(\.g\d{{1,12}})?\.json)\Z"
)

Path = Annotated[str, Meta(min_length=1, max_length=MAX_PATH_CHARS)]


class File(Struct, frozen=True, array_like=True):
    """A file of a checkpoint, as the log or a manifest describes it."""

    path: Path
    """Relative to the store's root."""
    sha256: Sha256
    """For a shard: of its header, which has the hashes of all that follows. For a manifest: of the whole file."""
    size_bytes: Size | None = None
    """None: not known (a manifest's)."""

    @property
    def is_shard(self) -> bool:
        return self.path.endswith(".safetensors")


class Have(Struct, frozen=True, array_like=True, tag=1):
    """Which of these do you have?"""

    number: Number
    files: Annotated[tuple[File, ...], Meta(max_length=MAX_FILES)]


class Holds(Struct, frozen=True, array_like=True, tag=2):
    """Size of each file that was asked for, ``ABSENT`` where it is not there with this hash."""

    number: Number
    sizes: Annotated[
        tuple[Annotated[int, Meta(ge=ABSENT, le=2**62)], ...], Meta(max_length=MAX_FILES)
    ]


class Read(Struct, frozen=True, array_like=True, tag=3):
    """Send a part of a file."""

    number: Number
    path: Path
    offset: Size
    length: Annotated[int, Meta(ge=0, le=CHUNK_BYTES)]


class Part(Struct, frozen=True, array_like=True, tag=4):
    """A part of a file, shorter than asked for at its end."""

    number: Number
    data: Annotated[bytes, Meta(max_length=CHUNK_BYTES)]
    size_bytes: Annotated[int, Meta(ge=ABSENT, le=2**62)]
    """Of the whole file; ``ABSENT``: there is none."""


class Keep(Struct, frozen=True, array_like=True, tag=5):
    """Have a copy of this file: fetch it from one of ``sources``, unless you have it."""

    number: Number
    file: File
    sources: Annotated[tuple[Node, ...], Meta(max_length=MAX_SOURCES)]


class VerifyCopy(Struct, frozen=True, array_like=True, tag=9):
    """The bytes that you sent of this file were wrong: verify it, and drop it if it is broken. Gets
    no reply."""

    file: File


class List(Struct, frozen=True, array_like=True, tag=10):
    """Which files do you have below a directory ("": all), that sort after ``after``?"""

    number: Number
    directory: Annotated[str, Meta(max_length=MAX_PATH_CHARS)]
    after: Annotated[str, Meta(max_length=MAX_PATH_CHARS)]


class Listing(Struct, frozen=True, array_like=True, tag=11):
    number: Number
    paths: Annotated[tuple[Path, ...], Meta(max_length=MAX_PATHS)]
    """If there are ``MAX_PATHS`` of them, more may follow."""


Request = Have | Read | Keep | List
Response = Holds | Part | Working | Kept | Failed | Listing
Message = Request | Response | VerifyCopy

_decoder: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Message)


def decode(body: bytes) -> Message:
    """The message in a frame.

    Raises:
        ValueError: it is not a valid message, or names a file that no checkpoint has.
    """
    try:
        message = _decoder.decode(body)
        match message:
            case Have(files=files):
                for file in files:
                    check_file(file)
            case Keep(file=file) | VerifyCopy(file=file):
                check_file(file)
    except (*UNDECODABLE, StoreError) as error:
        raise ValueError(f"it is not a message about copies: {error}") from None
    return message


def check_file(file: File) -> File:
    """``file``, if it is one that nodes keep copies of.

    Raises:
        StoreError: its path is not that of a shard or manifest, or its size is impossible.
    """
    if not _COPIED.match(file.path):
        raise StoreError(f"{file.path!r} is not the path of a shard or a manifest.")
    if file.is_shard and file.size_bytes is None:
        raise StoreError(f"The size of {file.path} is missing.")
    if not file.is_shard and (file.size_bytes or 0) > MAX_MANIFEST_BYTES:
        raise StoreError(f"{file.path} has an invalid size of {file.size_bytes} bytes.")
    return file


def job_of(path: str) -> str:
    """The id of the job whose file it is."""
    return path.partition("/")[0]
