"""Messages between nodes about checkpoint replicas. Any message may be lost, duplicated or delayed.

Transfers are pull-based and use bounded chunks, so no node receives more than it can buffer. Even replication pulls:
``Keep`` makes the receiver fetch the file.
"""

from __future__ import annotations

import re
from typing import Annotated

from msgspec import Meta, Struct

from distroml.common.decoders import MsgpackDecoder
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
"""Maximum number of files in one ``Have``."""
MAX_PATHS = 4096
"""Maximum number of paths in one ``Listing``."""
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
    """The path relative to the store's root."""
    sha256: Sha256
    """SHA-256 of a whole manifest, or of a shard's header, which contains the hashes of the data."""
    size_bytes: Size | None = None
    """The file's size; may be None for a manifest."""

    @property
    def is_shard(self) -> bool:
        return self.path.endswith(".safetensors")


class Have(Struct, frozen=True, array_like=True, tag=1):
    """A query for which of ``files`` a peer has."""

    number: Number
    files: Annotated[tuple[File, ...], Meta(max_length=MAX_FILES)]


class Holds(Struct, frozen=True, array_like=True, tag=2):
    """The response to ``Have``: each file's size, or ``ABSENT`` if the peer has no copy with that hash."""

    number: Number
    sizes: Annotated[
        tuple[Annotated[int, Meta(ge=ABSENT, le=2**62)], ...], Meta(max_length=MAX_FILES)
    ]


class Read(Struct, frozen=True, array_like=True, tag=3):
    """A request for a byte range of a file."""

    number: Number
    path: Path
    offset: Size
    length: Annotated[int, Meta(ge=0, le=CHUNK_BYTES)]


class Part(Struct, frozen=True, array_like=True, tag=4):
    """The response to ``Read``. At the end of the file, ``data`` is shorter than requested."""

    number: Number
    data: Annotated[bytes, Meta(max_length=CHUNK_BYTES)]
    size_bytes: Annotated[int, Meta(ge=ABSENT, le=2**62)]
    """The size of the whole file, or ``ABSENT`` if it does not exist."""


class Keep(Struct, frozen=True, array_like=True, tag=5):
    """A request to fetch ``file`` from one of ``sources``, unless the receiver already has it."""

    number: Number
    file: File
    sources: Annotated[tuple[Node, ...], Meta(max_length=MAX_SOURCES)]


class VerifyCopy(Struct, frozen=True, array_like=True, tag=9):
    """A request to verify a copy that served wrong bytes, and delete it if damaged. It has no response."""

    file: File


class List(Struct, frozen=True, array_like=True, tag=10):
    """A query for the paths under ``directory`` ("" for all) that sort after ``after``."""

    number: Number
    directory: Annotated[str, Meta(max_length=MAX_PATH_CHARS)]
    after: Annotated[str, Meta(max_length=MAX_PATH_CHARS)]


class Listing(Struct, frozen=True, array_like=True, tag=11):
    number: Number
    paths: Annotated[tuple[Path, ...], Meta(max_length=MAX_PATHS)]
    """One page of paths. More may follow if it has ``MAX_PATHS`` entries."""


Request = Have | Read | Keep | List
Response = Holds | Part | Working | Kept | Failed | Listing
Message = Request | Response | VerifyCopy

_decoder: MsgpackDecoder[Message] = MsgpackDecoder(Message)


def decode(body: bytes) -> Message:
    """Parse and validate the message in a frame.

    Raises:
        ValueError: the message is malformed, or describes a file that ``check_file`` rejects.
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
    """Check that ``file`` is a shard or manifest that nodes replicate, and return it.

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
    """Return the id of the job that a store path belongs to."""
    return path.partition("/")[0]
