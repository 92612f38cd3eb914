"""The names and contents of the files in a state directory. It does no I/O.

A state is one **rank file** for each rank. A rank file lists the rank's blobs and holds the small ones. The others are in
**packs**, which are named by their contents, so ranks with the same tensors share them. A rank file is written after its
packs, and a state is whole once it has all its rank files, so its writers need no other agreement.

Later releases must read all of this, including the outline's pickles and the classes that they name. See "Changing what
is stored" in tests/compat/README.md.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec
from blake3 import blake3
from msgspec import Struct

from distroml.common.decoders import decode_json
from distroml.errors import CorruptCheckpoint, StoreError

FORMAT: Final = 1
STATES, PACKS, RUNS = "states", "packs", "runs"
OWNERS, HOSTS, WRITERS = f"{RUNS}/hosts", ".hosts", ".writers"
"""The folders that matter only while a run lasts. Every host lists ``RUNS``, so the last two lie outside of it."""
PACK_BYTES: Final = 128 * 2**20
"""The average size of a pack."""
SMALL_BYTES: Final = 16 * 2**10
"""The size below which a blob stays in the rank file. Such blobs often differ between ranks that share the others."""
PREAMBLE: Final = struct.Struct("<8sIQ16s")
"""The start of a rank file: ``_MAGIC``, the format, and the size and checksum of the header that follows."""
_MAGIC: Final = b"DMLSTATE"
_NAME: Final = r"(\d+)-(\d+)-(\d+)-step-(\d+)"
_RANK_FILE: Final = re.compile(rf"{STATES}/{_NAME}/rank-(\d+)-of-(\d+)")
_PACK: Final = re.compile(rf"{PACKS}/{_NAME}/[0-9a-f]+")


class StateName(NamedTuple):
    """The identifier of a kept state. States that were taken later sort higher."""

    run: int
    """The number of the run among those that have used the directory."""
    generation: int
    serial: int
    step: int

    def __str__(self) -> str:
        return f"{self.run:04}-{self.generation:04}-{self.serial:06}-step-{self.step}"


class State(NamedTuple):
    """A kept state, as a listing shows it."""

    name: StateName
    rank_count: int
    missing: list[int]
    """The ranks whose files it lacks."""


class Blob(Struct, frozen=True, array_like=True):
    """Where the bytes of a tensor or of an outline are."""

    digest: bytes
    size_bytes: int
    pack: int | None
    """Its index in ``Header.packs``, or None if the blob follows the header."""
    offset: int


class Pack(Struct, frozen=True, array_like=True):
    path: str
    size_bytes: int


class Origin(Struct, frozen=True, kw_only=True):
    """What has written a rank file."""

    version: str
    """The release of DistroML."""
    arguments: list[str] = []
    """The script and its arguments. Release 0.5.0 has left their secrets in them."""


class Header(Struct, frozen=True, kw_only=True):
    """The index of one rank's part of a state."""

    origin: Origin
    outline: bytes
    """The digest of the blob that describes the others."""
    blobs: list[Blob]
    packs: list[Pack]


class Layout(NamedTuple):
    """The files that hold one rank's blobs."""

    header: Header
    small: list[bytes]
    """The digests of the blobs that follow the header."""
    new_packs: dict[str, list[bytes]]
    """The digests of the blobs in each pack that no earlier state has, by path."""


def rank_path(name: StateName, rank: int, rank_count: int) -> str:
    return f"{STATES}/{name}/rank-{rank:05}-of-{rank_count:05}"


def name_in(text: str) -> StateName | None:
    """Return the name of which ``text`` is the written form, if it is one."""
    match = re.fullmatch(_NAME, text)
    return StateName(*map(int, match.groups())) if match else None


def states_in(paths: Iterable[str]) -> list[State]:
    """Return the states to which these files belong, newest first."""
    ranks: dict[tuple[StateName, int], set[int]] = {}
    for match in filter(None, map(_RANK_FILE.fullmatch, paths)):
        *name, rank, rank_count = map(int, match.groups())
        ranks.setdefault((StateName(*name), rank_count), set()).add(rank)
    return [
        State(name, count, sorted(set(range(count)) - present))
        for (name, count), present in sorted(ranks.items(), reverse=True)
    ]


def first_user_of(pack: str) -> StateName | None:
    """Return the state for which a pack was written, or None if the path is not that of a pack."""
    match = _PACK.fullmatch(pack)
    return StateName(*map(int, match.groups())) if match else None


def lay_out(
    name: StateName,
    origin: Origin,
    outline: bytes,
    sizes: Mapping[bytes, int],
    earlier: Header | None,
) -> Layout:
    """Divide a rank's blobs among files.

    A blob's digest selects its pack, so ranks that differ in a few tensors still share most packs. A pack of the
    ``earlier`` state is used again if more than half of it is unchanged, as frozen weights are.
    """
    packs, blobs = _reused(sizes, earlier)
    left = sorted(sizes.keys() - {blob.digest for blob in blobs})
    small = [digest for digest in left if digest == outline or sizes[digest] < SMALL_BYTES]
    large = [digest for digest in left if digest != outline and sizes[digest] >= SMALL_BYTES]
    groups: list[list[bytes]] = [[] for _ in range(-(-sum(map(sizes.__getitem__, large)) // PACK_BYTES))]  # fmt: skip
    for digest in large:
        groups[int.from_bytes(digest) % len(groups)].append(digest)
    blobs += _in_a_row(small, sizes, None)
    new_packs = {}
    for group in filter(None, groups):
        path = f"{PACKS}/{name}/{blake3(b''.join(group)).hexdigest(16)}"
        new_packs[path] = group
        blobs += _in_a_row(group, sizes, len(packs))
        packs.append(Pack(path, sum(map(sizes.__getitem__, group))))
    header = Header(origin=origin, outline=outline, blobs=blobs, packs=packs)
    return Layout(header, small, new_packs)


def encode(header: Header) -> bytes:
    """Return the part of a rank file that precedes its blobs."""
    data = msgspec.json.encode(header)
    return PREAMBLE.pack(_MAGIC, FORMAT, len(data), blake3(data).digest(16)) + data


def header_bytes(path: str, preamble: bytes) -> int:
    """Return the size of the header that follows ``preamble``.

    Raises:
        CorruptCheckpoint: the file is no rank file.
        StoreError: a later release has written it.
    """
    if len(preamble) != PREAMBLE.size or not preamble.startswith(_MAGIC):
        raise CorruptCheckpoint(f"{path} does not begin like a rank's file.")
    _, version, size_bytes, _ = PREAMBLE.unpack(preamble)
    if version > FORMAT:
        raise StoreError(
            f"{path} has format {version}, and this release reads only up to {FORMAT}; upgrade DistroML."
        )
    return int(size_bytes)


def decode(path: str, preamble: bytes, data: bytes) -> Header:
    """Return a rank file's header, or raise ``CorruptCheckpoint``."""
    if blake3(data).digest(16) != PREAMBLE.unpack(preamble)[3]:
        raise CorruptCheckpoint(f"the header of {path} does not match its checksum.")
    return decode_json(data, type=Header)


def superseded(states: Sequence[State]) -> list[State]:
    """Return the states that may be deleted, given all of them, newest first.

    The two newest whole ones stay, in case the newest is damaged. So does the one with the most steps, because a run
    that could not use it may have begun again. A newer one that lacks ranks may still be being written.
    """
    whole = [state for state in states if not state.missing]
    if not whole:
        return []
    kept = [*whole[:2], max(whole, key=lambda state: state.name.step)]
    return [state for state in states if state not in kept and state.name < whole[0].name]


def _reused(sizes: Mapping[bytes, int], earlier: Header | None) -> tuple[list[Pack], list[Blob]]:
    if earlier is None:
        return [], []
    unchanged: dict[int, list[Blob]] = {}
    for blob in earlier.blobs:
        if blob.pack is not None and blob.digest in sizes:
            unchanged.setdefault(blob.pack, []).append(blob)
    packs, blobs = list[Pack](), list[Blob]()
    for index, found in unchanged.items():
        if 2 * sum(blob.size_bytes for blob in found) > earlier.packs[index].size_bytes:
            blobs += [msgspec.structs.replace(blob, pack=len(packs)) for blob in found]
            packs.append(earlier.packs[index])
    return packs, blobs


def _in_a_row(digests: Sequence[bytes], sizes: Mapping[bytes, int], pack: int | None) -> list[Blob]:
    blobs, offset = [], 0
    for digest in digests:
        blobs.append(Blob(digest, sizes[digest], pack, offset))
        offset += sizes[digest]
    return blobs
