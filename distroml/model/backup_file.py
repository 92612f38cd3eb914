"""The backup file format: a tar archive that nodes write, clients verify and a founding node unpacks. All I/O blocks.

========================  =====================================================================
``backup.json``           ``Header``
``state.msgpack``         the replicated state, as in a Raft snapshot
``store/…, history/…``    files of the nodes' disks, under the names that they have there
``missing.json``          the files that should be included but were unavailable
``SHA256SUMS``            checksums of all of the above, for ``sha256sum -c``
========================  =====================================================================
"""

from __future__ import annotations

import hashlib
import io
import re
import tarfile
import tempfile
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import IO, Final

import msgspec
from msgspec import Struct

from distroml.common.decoders import decode_json, decode_msgpack
from distroml.errors import UNDECODABLE, StoreError
from distroml.model import Checkpoint, CheckpointStatus, levels
from distroml.spec.store_urls import LOCAL

FORMAT: Final = 1
HEADER, STATE, MISSING, SUMS = "backup.json", "state.msgpack", "missing.json", "SHA256SUMS"
STORE, HISTORY = "store", "history"
FILE_NAME: Final = re.compile(rf"({STORE}|{HISTORY})(/[A-Za-z0-9][\w.-]*)+\Z", re.ASCII)
CHUNK_BYTES: Final = 1024**2
MAX_DOCUMENT_BYTES: Final = 1024**3
"""The maximum size of a member that is read into memory: twice the limit of a Raft snapshot."""
MAX_NAMED: Final = 100
"""The maximum number of missing files that are listed. The rest are only counted."""

_END: Final = bytes(2 * tarfile.BLOCKSIZE)


class Header(Struct, frozen=True, kw_only=True):
    """The metadata of a backup: its format, its origin and its position in the log."""

    format: int = FORMAT
    level: int
    version: str
    cluster_id: str
    node: str
    at: float
    index: int
    term: int
    timeline: int
    jobs: int
    with_files: bool


class Missing(Struct, kw_only=True):
    """Files that the replicated state refers to, but that no node could provide for a backup."""

    count: int = 0
    reasons: list[str] = []
    """One ``<what is missing>: <why>`` string for each of the first ``MAX_NAMED`` files."""
    only_copies: list[str] = []
    """Directories that are never backed up because their files exist on only one node. ``count`` excludes them."""

    @property
    def subjects(self) -> set[str]:
        return {reason.partition(": ")[0] for reason in self.reasons}

    def add(self, reason: str) -> None:
        self.count += 1
        if len(self.reasons) < MAX_NAMED:
            self.reasons.append(reason)


class Backup(Struct, frozen=True, kw_only=True):
    """A backup file that was read completely and verified."""

    header: Header
    state: bytes
    files: int
    size_bytes: int
    missing: Missing


class Outline(Struct, frozen=True, kw_only=True):
    """An unverified summary of a backup's contents."""

    header: Header
    missing: Missing
    uid: str
    job_ids: frozenset[str]
    checkpoints: dict[str, CheckpointStatus]
    """The status of each checkpoint in the nodes' local store, keyed by its directory."""


class _Job(Struct):
    checkpoints: tuple[Checkpoint, ...] = ()


class _State(Struct):
    uid: str = ""
    jobs: dict[str, _Job] = {}


class _Snapshot(Struct):
    state: _State


class _Versions(Struct):
    """The header fields that every version of the format has."""

    format: int
    level: int
    version: str


class Writer:
    """A streaming encoder that produces a backup archive member by member."""

    def __init__(self, at: float, sums: IO[bytes]) -> None:
        """Start an archive. ``sums`` is an empty temporary file for the checksums, since there may be millions."""
        self._at, self._sums = at, sums

    def member(self, name: str, file: IO[bytes]) -> Iterator[bytes]:
        """Yield the archive bytes for ``file``, which must no longer change, and record its checksum."""
        digest = hashlib.sha256()
        yield from self._framed(name, file, digest.update)
        self._sums.write(_sum_line(name, digest.hexdigest()))

    def end(self, missing: Missing) -> Iterator[bytes]:
        """Yield the end of the archive: the list of missing files, the checksums and the tar trailer."""
        yield from self.member(MISSING, io.BytesIO(as_json(missing)))
        yield from self._framed(SUMS, self._sums, lambda _: None)
        yield _END

    def _framed(self, name: str, file: IO[bytes], seen: Callable[[bytes], None]) -> Iterator[bytes]:
        info = tarfile.TarInfo(name)
        info.size, info.mtime, info.mode = file.seek(0, io.SEEK_END), int(self._at), 0o600
        file.seek(0)
        yield info.tobuf(tarfile.GNU_FORMAT)
        while chunk := file.read(CHUNK_BYTES):
            seen(chunk)
            yield chunk
        yield _padding(info.size)


def as_json(document: Struct) -> bytes:
    return msgspec.json.format(msgspec.json.encode(document)) + b"\n"


def read(path: Path, take: Callable[[str, Iterable[bytes]], None] = lambda *_: None) -> Backup:
    """Read and verify a backup.

    Args:
        take: callback that receives the name and chunks of each store or history file, before the file is verified.

    Raises:
        StoreError: the backup is unreadable, truncated, altered, or from a newer version.
    """
    try:
        with path.open("rb") as file, tempfile.SpooledTemporaryFile(CHUNK_BYTES) as sums:
            return _read(file, sums, take)
    except OSError as error:
        raise StoreError(f"The backup {path} cannot be read: {error.strerror or error}.") from None
    except _Unusable as error:
        raise StoreError(f"{path} {error}.") from None


def outline(path: Path) -> Outline | None:
    """Summarize a backup without reading its files, or return None if ``path`` is not a backup.

    The files are skipped because they may be terabytes.

    Raises:
        StoreError: the file cannot be opened, or is a damaged backup or one from a newer version.
    """
    documents: dict[str, bytes] = {}
    try:
        with path.open("rb") as file:
            if file.read(len(HEADER)) != HEADER.encode():
                return None
            for member, chunks in _members(file):
                if member.name == SUMS or member.size < 0:
                    break
                if member.name in (HEADER, STATE, MISSING) and member.size <= MAX_DOCUMENT_BYTES:
                    documents[member.name] = b"".join(chunks)
                else:
                    file.seek(member.size + len(_padding(member.size)), io.SEEK_CUR)
        _check_version(documents[HEADER])
        state = decode_msgpack(documents[STATE], type=_Snapshot).state
        return Outline(
            header=decode_json(documents[HEADER], type=Header),
            missing=decode_json(documents[MISSING], type=Missing),
            uid=state.uid,
            job_ids=frozenset(state.jobs),
            checkpoints={
                checkpoint.directory: checkpoint.status
                for job in state.jobs.values()
                for checkpoint in job.checkpoints
                if checkpoint.store == LOCAL
            },
        )
    except _Unusable as error:
        raise StoreError(f"{path} {error}.") from None
    except (OSError, KeyError, *UNDECODABLE) as error:
        raise StoreError(f"The backup {path} cannot be read: {error}.") from None


class _Unusable(Exception):
    """A backup is invalid. The message completes a sentence that starts with the file's path."""


def _read(file: IO[bytes], sums: IO[bytes], take: Callable[[str, Iterable[bytes]], None]) -> Backup:
    documents: dict[str, bytes] = {}
    files = 0
    for member, chunks in _members(file):
        if member.name == SUMS:
            _compare(chunks, sums)
            break
        digest = hashlib.sha256()
        hashed = _passing(chunks, digest.update)
        if member.name in (HEADER, STATE, MISSING) and member.size <= MAX_DOCUMENT_BYTES:
            documents[member.name] = b"".join(hashed)
        elif FILE_NAME.match(member.name):
            files += 1
            take(member.name, hashed)
            for _ in hashed:
                pass
        else:
            raise _Unusable(f"was altered: no backup has {member.name[:200]!r}")
        if member.name == HEADER:
            _check_version(documents[HEADER])
        sums.write(_sum_line(member.name, digest.hexdigest()))
    if (end := file.read(len(_END) + 1)) != _END:
        raise _Unusable("is truncated" if len(end) < len(_END) else "was altered at its end")
    try:
        decode_msgpack(documents[STATE], type=dict[str, msgspec.Raw])
        return Backup(
            header=decode_json(documents[HEADER], type=Header),
            state=documents[STATE],
            files=files,
            size_bytes=file.tell(),
            missing=decode_json(documents[MISSING], type=Missing),
        )
    except (KeyError, *UNDECODABLE) as error:
        raise _Unusable(f"was altered: it cannot be decoded ({error})") from None


def _members(file: IO[bytes]) -> Iterator[tuple[tarfile.TarInfo, Iterator[bytes]]]:
    """Yield each member of the archive with its contents. The caller must stop at the last one; reading past it raises."""
    size_bytes, after = file.seek(0, io.SEEK_END), ""
    file.seek(0)
    while True:
        try:
            # Reopen for each member, because a TarFile caches every member that it has read.
            with tarfile.open(fileobj=file, mode="r:") as archive:
                member = archive.next()
        except (tarfile.TarError, ValueError):
            member = None
        if not after and (member is None or member.name != HEADER):
            raise _Unusable(f"is not a backup of DistroML: it does not begin with {HEADER}")
        if member is None or not member.isreg():
            raise _Unusable(
                f"{'is truncated' if file.tell() >= size_bytes else 'was altered'} {after}"
            )
        file.seek(member.offset_data)
        yield member, _contents(file, member)
        after = f"after {member.name}"


def _contents(file: IO[bytes], member: tarfile.TarInfo) -> Iterator[bytes]:
    def exactly(count: int) -> bytes:
        if len(data := file.read(count)) < count:
            raise _Unusable(f"is truncated in {member.name}")
        return data

    for at in range(0, member.size, CHUNK_BYTES):
        yield exactly(min(CHUNK_BYTES, member.size - at))
    if any(exactly(len(_padding(member.size)))):
        raise _Unusable(f"was altered after {member.name}")


def _check_version(header: bytes) -> None:
    try:
        versions = decode_json(header, type=_Versions)
    except UNDECODABLE as error:
        raise _Unusable(f"was altered: {HEADER} cannot be decoded ({error})") from None
    if versions.format > FORMAT or versions.level > levels.NEWEST:
        raise _Unusable(
            f"is of a newer version, {versions.version[:40]} (format {versions.format}, level {versions.level}); this one knows "
            f"format {FORMAT} and level {levels.NEWEST}. Install the version that made it"
        )


def _compare(listed: Iterable[bytes], found: IO[bytes]) -> None:
    """Compare the listed checksums with the computed ones in ``found``, and raise at the first mismatch."""
    found.seek(0)
    rest = b""
    for chunk in listed:
        *lines, rest = (rest + chunk).split(b"\n")
        for line in lines:
            if (own := found.readline()) != line + b"\n":
                name = (own or line).partition(b"  ")[2].strip().decode(errors="replace")
                raise _Unusable(f"was altered: {name[:200]} does not match {SUMS}")
        if len(rest) > CHUNK_BYTES:
            break
    if rest or found.read(1):
        raise _Unusable(f"was altered: {SUMS} does not list all that it has")


def _passing(chunks: Iterable[bytes], seen: Callable[[bytes], None]) -> Iterator[bytes]:
    for chunk in chunks:
        seen(chunk)
        yield chunk


def _sum_line(name: str, sha256: str) -> bytes:
    return f"{sha256}  {name}\n".encode()


def _padding(size_bytes: int) -> bytes:
    return bytes(-size_bytes % tarfile.BLOCKSIZE)
