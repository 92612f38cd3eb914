"""The shard file format: a safetensors file whose metadata identifies its run, step and rank.

The layout (https://github.com/huggingface/safetensors) is an 8-byte little-endian length N, N bytes of JSON with each
tensor's dtype, shape and offsets, and then the data without gaps. DistroML's metadata is one JSON string under the key
``distroml``. It omits the generation on purpose: a later generation that repeats a step produces the same bytes and can
reuse the existing shard.

A tensor is split into *pieces*, chunks of at most ``PIECE_BYTES``. The header has the BLAKE3 hash of each piece, and
the manifest has the header's SHA-256. So every byte is hashed exactly once, in parallel, and each piece can be verified
on its own. The data uses BLAKE3 (O'Connor et al., 2020), which is several times as fast per core; the small header uses
SHA-256, which every tool supports. A compressed tensor is one Zstandard frame per piece; other tools see it as a tensor
of bytes.

To check a full, uncompressed piece by hand, given its offset in the file::

    tail -c +$((offset + 1)) worker_0.safetensors | head -c 16777216 | b3sum
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterator, Mapping, Sequence
from math import prod
from typing import Annotated, Any, Literal

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType

from distroml.common.decoders import JsonDecoder
from distroml.errors import UNDECODABLE
from distroml.model.reports import DataCursor
from distroml.runtime.checkpoint.format.regions import Region

FORMAT = 3
"""Format version of shards and manifests for a state that is fully replicated on every rank."""
SHARDED_FORMAT = 4
"""Format version for a state that is sharded across ranks.

It supports regions of tensors, and allows the same tensor in several shards.
"""
METADATA_KEY = "distroml"
LENGTH = struct.Struct("<Q")
ALIGNMENT = 64
MAX_HEADER_BYTES = 64 * 1024 * 1024
PIECE_BYTES = 16 * 1024 * 1024
"""The chunk size for hashing, reading, compressing and writing tensors; a multiple of every element size."""
MAX_EXPANSION = 1 << 16
"""Highest accepted compression ratio of a Zstandard frame; a piece of zeros reaches about
30,000."""

ITEM_BYTES = {
    "BOOL": 1, "U8": 1, "I8": 1, "I16": 2, "U16": 2, "F16": 2, "BF16": 2,
    "I32": 4, "U32": 4, "F32": 4, "I64": 8, "U64": 8, "F64": 8, "C64": 8,
    "F8_E4M3": 1, "F8_E5M2": 1, "F8_E4M3FNUZ": 1, "F8_E5M2FNUZ": 1, "F8_E8M0": 1,
}  # fmt: skip
"""Bytes per element of each dtype that a shard can hold."""


Size = Annotated[int, Meta(ge=0, le=2**62)]
Shape = Annotated[tuple[Size, ...], Meta(max_length=64)]
"""Dimensions as read from a file; bounded, since their product is taken."""
Sha256 = Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")]
Blake3 = Sha256
"""A BLAKE3 digest, which like SHA-256 is written as 64 hex digits."""
Codec = Literal["none", "zstd"]
SHARD_FILE = r"worker_\d{1,6}(\.g\d{1,12})?\.safetensors"
ShardFile = Annotated[str, Meta(pattern=rf"^{SHARD_FILE}\Z")]
Reference = Annotated[str, Meta(pattern=rf"^ckpt_step_\d{{8,12}}/{SHARD_FILE}\Z")]
"""A file of another checkpoint of the run, relative to the run's ``checkpoints`` directory."""
TensorName = Annotated[str, Meta(min_length=1, max_length=1024)]


def size_of(dtype: str, shape: tuple[int, ...]) -> int:
    """Return the size of a tensor in bytes, or -1 for an unsupported dtype."""
    item_bytes = ITEM_BYTES.get(dtype)
    return -1 if item_bytes is None else item_bytes * prod(shape)


def cuts(length: int) -> Iterator[tuple[int, int]]:
    """Yield the start and end offsets that split ``length`` bytes into chunks of up to ``PIECE_BYTES``."""
    for begin in range(0, length, PIECE_BYTES):
        yield begin, min(begin + PIECE_BYTES, length)


def piece_count(length: int) -> int:
    """Return how many chunks of up to ``PIECE_BYTES`` a tensor of ``length`` bytes has."""
    return -(-length // PIECE_BYTES)


class TensorBytes(Struct, frozen=True):
    """A named tensor as raw bytes, in little-endian, row-major order."""

    name: str
    dtype: str
    shape: tuple[int, ...]
    data: memoryview

    @property
    def size_bytes(self) -> int:
        return self.data.nbytes


class BytesEntry(Struct, frozen=True):
    """The header entry of a compressed tensor, which is listed as a one-dimensional byte tensor."""

    name: str
    size_bytes: int
    dtype: str = "U8"

    @property
    def shape(self) -> tuple[int, ...]:
        return (self.size_bytes,)


class Piece(Struct, frozen=True):
    """A part of a tensor that is read, verified and decompressed independently."""

    offset: int
    """Byte offset from the start of the file."""
    length: int
    """Stored size in bytes."""
    begin: int
    """Byte offset within the uncompressed tensor."""
    content_bytes: int
    """Uncompressed size in bytes."""
    blake3: str
    """BLAKE3 of the bytes in the file."""


class TensorPlace(Struct, frozen=True, kw_only=True):
    """The location, type and hashes of one tensor in a shard file."""

    name: TensorName
    dtype: str
    """The safetensors name of the element type, such as F32, BF16 or I64."""
    shape: Shape
    offset: Size
    """Byte offset from the start of the file."""
    length: Size
    """Stored size in bytes."""
    blake3: tuple[Blake3, ...]
    """The BLAKE3 hash of each of the tensor's chunks, as stored in the file."""
    codec: Codec = "none"
    frames: tuple[Size, ...] = ()
    """The stored size of each chunk in bytes; empty unless the tensor is compressed."""
    content_blake3: tuple[Blake3, ...] = ()
    """BLAKE3 of each piece before compression. Set only for compressed tensors in deltas and ``SHARDED_FORMAT``."""

    @property
    def content(self) -> tuple[str, str, tuple[int, ...], tuple[str, ...]]:
        """A key that compares equal for identical tensors, wherever they are stored."""
        digests = self.blake3 if self.codec == "none" else self.content_blake3
        return self.name, self.dtype, self.shape, digests

    def pieces(self) -> Iterator[Piece]:
        """Yield the location and hash of each chunk in order. The record must have passed ``check_place``."""
        at = self.offset
        size = size_of(self.dtype, self.shape)
        for number, (begin, end) in enumerate(cuts(size)):
            length = self.frames[number] if self.frames else end - begin
            yield Piece(at, length, begin, end - begin, self.blake3[number])
            at += length


class TensorRecord(TensorPlace, frozen=True, kw_only=True):
    """One tensor of a checkpoint and the file that has its bytes."""

    file: str
    """Name of a file in this checkpoint's directory or, as a ``Reference``, in an earlier one's."""


def check_place(place: TensorPlace) -> None:
    """Check that a tensor record's type, sizes and number of hashes agree with each other.

    Raises:
        ValueError: the check failed; the message names the tensor.
    """
    size = size_of(place.dtype, place.shape)
    if size < 0:
        raise ValueError(f"tensor '{place.name}' has a wrong size or type")
    if place.codec == "none":
        if place.length != size or place.frames or place.content_blake3:
            raise ValueError(f"tensor '{place.name}' has a wrong size or type")
    else:
        _check_frames(place, size)
    if len(place.blake3) != piece_count(size):
        raise ValueError(f"tensor '{place.name}' has {len(place.blake3)} hashes for {size} bytes")


def _check_frames(place: TensorPlace, size: int) -> None:
    name, frames = place.name, place.frames
    if len(frames) != piece_count(size) or sum(frames) != place.length:
        raise ValueError(f"tensor '{name}' has frames that do not add up to it")
    if len(place.content_blake3) not in (0, len(frames)):
        raise ValueError(f"tensor '{name}' has {len(place.content_blake3)} hashes of its content")
    for frame, (begin, end) in zip(frames, cuts(size), strict=True):
        if not (end - begin) / MAX_EXPANSION <= frame <= 2 * PIECE_BYTES:
            raise ValueError(f"tensor '{name}' claims {end - begin} bytes in a frame of {frame}")


class Packed(Struct, frozen=True):
    """The original type and shape of a compressed tensor, which the safetensors header lists as bytes."""

    codec: Codec
    dtype: str
    shape: Shape
    frames: tuple[Size, ...]
    content_blake3: tuple[Blake3, ...] = ()


class ShardNote(Struct, frozen=True, kw_only=True):
    """DistroML's metadata in a shard's header."""

    format: int = FORMAT
    job_id: str
    run_id: str
    step: int
    cursor: DataCursor
    rank: int
    world_size: int
    strategy: str
    backend: str
    digests: dict[str, tuple[Blake3, ...]]
    """The BLAKE3 hashes of each tensor's stored chunks, by tensor name."""
    packed: dict[str, Packed] = {}
    """Descriptions of the shard's compressed tensors, by name."""
    references: tuple[TensorRecord, ...] = ()
    """This rank's unchanged tensors, each with the earlier file that holds it."""
    values: dict[str, Any] | None = None
    """JSON-able state; in rank 0's shard only."""
    regions: dict[str, Region] | UnsetType = UNSET
    """The region of each tensor or reference that is part of a larger tensor. Only in ``SHARDED_FORMAT``."""


class ShardHeader(Struct, frozen=True):
    """A parsed and validated shard header."""

    note: ShardNote
    tensors: tuple[TensorPlace, ...]
    """The shard's tensors in file order."""
    header_bytes: int
    """Size of the header, which is also the offset of the tensor data."""
    file_bytes: int
    """Size that the whole file must have."""
    sha256: str
    """SHA-256 of the header."""


class _Entry(Struct, frozen=True):
    dtype: str
    shape: Shape
    data_offsets: tuple[int, int]


def encode_header(tensors: Sequence[TensorBytes | BytesEntry], note: ShardNote) -> bytes:
    """Serialize the header of a shard whose data is ``tensors`` in the given order.

    The header's length depends on the number of digests, but not on their values.
    """
    header: dict[str, Any] = {
        "__metadata__": {METADATA_KEY: msgspec.json.encode(note, order="sorted").decode()}
    }
    at = 0
    for tensor in tensors:
        if tensor.name in header:
            raise ValueError(f"a shard cannot hold a tensor called '{tensor.name}' (twice)")
        end = at + tensor.size_bytes
        header[tensor.name] = _Entry(tensor.dtype, tensor.shape, (at, end))
        at = end
    body = msgspec.json.encode(header)
    body += b" " * (-(LENGTH.size + len(body)) % ALIGNMENT)
    if len(body) > MAX_HEADER_BYTES:
        raise ValueError(f"a shard's header of {len(body)} bytes is over {MAX_HEADER_BYTES}")
    return LENGTH.pack(len(body)) + body


def header_length(prefix: bytes) -> int:
    """Return the header's total size, given at least the first ``LENGTH.size`` bytes of the file.

    Raises:
        ValueError: ``prefix`` is too short, or the declared length is out of range.
    """
    if len(prefix) < LENGTH.size:
        raise ValueError(f"the file has only {len(prefix)} bytes")
    length: int = LENGTH.unpack_from(prefix)[0]
    if not 2 <= length <= MAX_HEADER_BYTES:
        raise ValueError(f"its header claims {length} bytes, the limit is {MAX_HEADER_BYTES}")
    return LENGTH.size + length


def parse_safetensors_header(data: bytes) -> ShardHeader:
    """Parse and validate a shard header from the first ``header_length`` bytes of the file.

    Raises:
        ValueError: the header is truncated, malformed or inconsistent.
    """
    size = header_length(data)
    if len(data) < size:
        raise ValueError(f"the header is truncated: {len(data)} of {size} bytes")
    try:
        raw = _header_decoder.decode(data[LENGTH.size : size])
        metadata = _metadata_decoder.decode(raw.pop("__metadata__", b"{}"))
        declared = metadata.get(METADATA_KEY, "")
        check_format(declared.encode(), {FORMAT, SHARDED_FORMAT}, "shard format")
        note = _note_decoder.decode(declared)
        entries = {name: _entry_decoder.decode(value) for name, value in raw.items()}
    except UNDECODABLE as error:
        raise ValueError(f"the header is not that of a shard: {error}") from None
    if set(entries) != set(note.digests):
        raise ValueError("the header's tensors and digests do not name the same tensors")
    if len({record.name for record in note.references} | set(entries)) != len(entries) + len(
        note.references
    ):
        raise ValueError("the header names a tensor twice")
    places, end = _places(entries, note, size)
    return ShardHeader(note, places, size, size + end, hashlib.sha256(data[:size]).hexdigest())


def _places(
    entries: Mapping[str, _Entry], note: ShardNote, size: int
) -> tuple[tuple[TensorPlace, ...], int]:
    places, end = [], 0
    for name, entry in sorted(entries.items(), key=lambda item: item[1].data_offsets):
        begin, stop = entry.data_offsets
        if begin != end or stop - begin != size_of(entry.dtype, entry.shape):
            raise ValueError(f"tensor '{name}' has a wrong size, type or place")
        packed = note.packed.get(name)
        place = TensorPlace(
            name=name,
            dtype=packed.dtype if packed else entry.dtype,
            shape=packed.shape if packed else entry.shape,
            offset=size + begin,
            length=stop - begin,
            blake3=note.digests[name],
            codec=packed.codec if packed else "none",
            frames=packed.frames if packed else (),
            content_blake3=packed.content_blake3 if packed else (),
        )
        check_place(place)
        places.append(place)
        end = stop
    return tuple(places), end


class UnknownFormat(ValueError):
    """Another version wrote the file; this does not mean that it is corrupt."""


class _Format(Struct, frozen=True):
    format: int


# Created once at import: threads read headers concurrently, and msgspec can crash if two of them
# first decode a nested Struct at the same time.
_header_decoder = JsonDecoder(dict[str, msgspec.Raw])
_metadata_decoder = JsonDecoder(dict[str, str])
_note_decoder = JsonDecoder(ShardNote)
_entry_decoder = JsonDecoder(_Entry)
_format_decoder = JsonDecoder(_Format)


def check_format(data: bytes, known: set[int], what: str) -> None:
    """Check that a JSON object's ``format`` field is in ``known``; ``what`` labels it in the error.

    Raises:
        UnknownFormat: the format is not in ``known``.
        ValueError: the JSON is invalid; msgspec's errors are ValueErrors too.
        RecursionError: the JSON is nested too deeply.
    """
    declared = _format_decoder.decode(data).format
    if declared not in known:
        expected = " and ".join(map(str, sorted(known)))
        raise UnknownFormat(f"{what} {declared} is not known; this version reads {expected}")
