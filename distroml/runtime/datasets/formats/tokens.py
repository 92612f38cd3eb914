"""Token ids in .bin and .npy files. A sample is ``context + 1`` of them, and samples do not overlap."""

from __future__ import annotations

import posixpath
import re
import struct
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Annotated, Any, BinaryIO, NamedTuple

import numpy as np
from msgspec import Meta, Struct
from numpy.typing import NDArray

from distroml.common.text.quantities import first_of
from distroml.errors import InvalidDataset
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.formats import arrays
from distroml.runtime.datasets.formats.choosing import same_fields, side_file, without
from distroml.runtime.datasets.formats.interface import (
    Chunk,
    Format,
    Rows,
    Sample,
    Scanned,
    Selection,
)
from distroml.runtime.datasets.formats.splits import refuse_mixed_splits
from distroml.runtime.datasets.formats.tally import Broken, Tally, read_exactly, scan_with
from distroml.runtime.datasets.index import Field, Finding

DESCRIPTION = "tokens.json"
DTYPES = ("uint8", "uint16", "uint32", "uint64", "int8", "int16", "int32", "int64")

_MEGATRON_MAGIC = b"MMIDIDX\0\0"
_MEGATRON_CODE_AT = 17
_MEGATRON_DTYPES = {1: "uint8", 2: "int8", 3: "int16", 4: "int32", 5: "int64", 8: "uint16"}
_LLMC_HEADER = struct.Struct("<3i1012x")
_LLMC_DTYPES = {(20240520, 1): "<u2", (20240801, 7): "<u4"}
"""The dtype of llm.c files by magic number and version, for GPT-2 and Llama 3 tokens."""
_LLMC_EVALUATION = (20240522, 1)
_NO_TOKENS = (
    "idx|index|indexmap|indices|offsets?|lengths?|lens|sizes|starts|boundaries|masks?|labels?|positions?|position_ids"
    "|segment_ids|type_ids|tokenizer|pytorch_model|adapter_model|training_args|optimizer"
)
_BESIDE_TOKENS = re.compile(
    rf"(?<![a-z])({_NO_TOKENS})(?![a-z])[^/]*$|(?<![^/])({_NO_TOKENS})/", re.IGNORECASE
)
"""Matches the auxiliary files that trainers and tokenizers write beside tokens, often with the same dtype."""


class _Described(Struct, frozen=True):
    dtype: str | None = None
    context: Annotated[int, Meta(ge=1, le=2**24)] | None = None
    vocabulary: Annotated[int, Meta(ge=1, le=2**62)] | None = None


class _Layout(NamedTuple):
    offset: int
    dtype: np.dtype[Any]
    tokens: int
    width: int | None = None
    """The number of tokens per row, if the file is two-dimensional."""


class Tokens:
    name = "tokens"
    options: tuple[str, ...] = ("dtype", "context")

    def select(
        self, names: Sequence[str], read: Callable[[str], bytes], parsing: Parsing
    ) -> Selection:
        chosen, warnings = _of_tokens(names, parsing)
        refuse_mixed_splits(chosen, parsing)
        described = _described(names, chosen, read)
        claims = {"--dtype": parsing.dtype, DESCRIPTION: described.dtype}
        claims |= _megatron_dtypes(names, chosen, read, is_told=any(claims.values()))
        settings = {
            "dtype": _agreed({source: dtype for source, dtype in claims.items() if dtype}),
            "context": parsing.context or described.context,
            "vocabulary": described.vocabulary,
        }
        return Selection(chosen, settings, warnings)

    def scan(
        self, name: str, stream: BinaryIO, parsing: Parsing, settings: dict[str, Any]
    ) -> Scanned:
        return scan_with(partial(_walk, name, stream, settings), name, stream, parsing)

    def settle(
        self, settings: dict[str, Any], fields: dict[tuple[Field, ...], str]
    ) -> tuple[tuple[Field, ...], dict[str, Any]]:
        merged = same_fields(fields)
        for field in merged:
            dtype, _, width = field.type.rstrip("]").partition("[")
            settings = {**settings, "dtype": dtype, "context": int(width) - 1}
        return merged, settings

    def decode(self, chunk: Chunk) -> Rows:
        return _Samples(chunk)


class _Samples:
    def __init__(self, chunk: Chunk) -> None:
        shape = chunk.rows, chunk.note["width"]
        data = chunk.keeper.mapped(chunk.data)
        self._rows: NDArray[Any] = np.ndarray(shape, chunk.note["dtype"], data)
        self.size_bytes = len(chunk.data)

    def __getitem__(self, row: int, /) -> Sample:
        return {"tokens": self._rows[row].astype(np.int64)}


def _of_tokens(names: Sequence[str], parsing: Parsing) -> tuple[list[str], list[str]]:
    """Select the token files and return them with any warnings. Names decide, since all files hold integers."""
    files = [name for name in without(names, DESCRIPTION) if not name.endswith(".idx")]
    indexed = {f"{name.removesuffix('.idx')}.bin" for name in names if name.endswith(".idx")}
    included = " ".join(parsing.include).lower()

    def is_beside(name: str) -> bool:
        match = _BESIDE_TOKENS.search(name)
        return bool(
            match and (match[1] or match[2]).lower() not in included and name not in indexed
        )

    chosen = [name for name in files if not is_beside(name)] or files
    warnings = []
    if beside := sorted(set(files) - set(chosen)):
        warnings.append(
            f"Named like indexes, masks or weights, and not read as tokens: {first_of(beside, 2)}. If they are tokens, "
            "name them and the others with --include."
        )
    unlike = arrays.unlike_names(chosen)
    if unlike and not parsing.include and not indexed.issuperset(chosen):
        warnings.append(
            f"Files of unlike names are all read as tokens: {unlike}. If some hold something else, "
            "choose with --include."
        )
    return chosen, warnings


def are_other_arrays(
    names: Sequence[str], head_of: Callable[[str], bytes], parsing: Parsing, most_looks: int
) -> bool:
    """Return whether files that are named like token files include non-integer arrays.

    At most ``most_looks`` headers are read. The result is False if the user specified a token dtype or context.
    """
    chosen, _ = _of_tokens(names, parsing)
    if parsing.dtype or parsing.context:
        return False
    headers = []
    for name in arrays.of_each_kind(chosen)[:most_looks]:
        with suppress(Broken):  # the scan will report the error
            headers.append(arrays.header_of(head_of(name)))
    integers = [header for header in headers if header.dtype.name in DTYPES]
    # If there are rows of tokens, treat the other arrays as invalid files to skip.
    if parsing.on_error == "skip" and any(len(header.shape) == 2 for header in integers):
        return False
    return len(integers) < len(headers)


def fields_in(
    name: str, head: bytes, size_bytes: int, settings: dict[str, Any]
) -> tuple[Field, ...]:
    """Return a token file's fields from its first bytes, or none if it is too short for a sample."""
    layout = _layout(name, head, size_bytes, settings["dtype"])
    width = _width(name, layout, settings["context"])
    return _fields(layout, width) if layout.tokens >= width else ()


def _fields(layout: _Layout, width: int) -> tuple[Field, ...]:
    return (Field("tokens", f"{layout.dtype.name}[{width}]"),)


def _described(names: Sequence[str], chosen: list[str], read: Callable[[str], bytes]) -> _Described:
    folders = {"", *map(posixpath.dirname, chosen)}
    places = {posixpath.join(folder, DESCRIPTION) for folder in folders}.intersection(names)
    descriptions = {side_file(read, name, _Described): name for name in sorted(places)}
    if len(descriptions) > 1:
        first, second, *_ = descriptions.values()
        raise InvalidDataset(
            f"{first!r} and {second!r} describe different tokens. Register their folders as separate datasets."
        )
    return next(iter(descriptions), _Described())


def _megatron_dtypes(
    names: Sequence[str], chosen: list[str], read: Callable[[str], bytes], *, is_told: bool
) -> dict[str, str]:
    """Read the token dtype from each Megatron .idx file, since the matching .bin has no header.

    An unreadable index raises ``InvalidDataset``, unless the dtype is already declared (``is_told``).
    """
    dtypes = {}
    for name in sorted({f"{file.removesuffix('.bin')}.idx" for file in chosen} & set(names)):
        try:
            head = read(name)[: _MEGATRON_CODE_AT + 1]
        except InvalidDataset:
            head = b""  # too large to be read whole
        if head.startswith(_MEGATRON_MAGIC) and head[-1] in _MEGATRON_DTYPES:
            dtypes[name] = _MEGATRON_DTYPES[head[-1]]
        elif not is_told:
            raise InvalidDataset(
                f"The type of the tokens cannot be read from the index {name!r}. Give --dtype: Megatron writes uint16 "
                "for vocabularies below 65,500, and int32 for larger ones."
            )
    return dtypes


def _agreed(claims: dict[str, str]) -> str | None:
    """Return the dtype on which all sources agree, or None. Raise ``InvalidDataset`` if they conflict."""
    first = next(iter(claims), "")
    for source, dtype in claims.items():
        if dtype not in DTYPES:
            raise InvalidDataset(
                f"{source} says that tokens are {dtype!r}. They can be {', '.join(DTYPES)}."
            )
        if dtype != claims[first]:
            raise InvalidDataset(
                f"{first} says that tokens are {claims[first]}, and {source} that they are {dtype}. Correct or remove one."
            )
    return claims.get(first)


def _walk(
    name: str, stream: BinaryIO, settings: dict[str, Any], tally: Tally, size_bytes: int
) -> None:
    head = read_exactly(stream, 0, min(size_bytes, arrays.MAX_HEADER_BYTES))
    layout = _layout(name, head, size_bytes, settings["dtype"])
    width = _width(name, layout, settings["context"])
    samples, rest = divmod(layout.tokens, width)
    sample_bytes = width * layout.dtype.itemsize
    rows_per_chunk = max(tally.chunk_bytes // sample_bytes, 1)
    for first in range(0, samples, rows_per_chunk):
        rows, offset = min(rows_per_chunk, samples - first), layout.offset + first * sample_bytes
        data = read_exactly(stream, offset, rows * sample_bytes)
        _check_ids(np.frombuffer(data, layout.dtype), first * width, settings["vocabulary"])
        tally.keep_alike(rows, sample_bytes)
        tally.cut(offset, data)
    if not samples:
        reason = f"its {rest:,} tokens do not fill a sample of {width:,}"
        tally.found.findings.append(Finding(name, 0, reason))
    elif rest:
        tally.found.warnings.append(
            f"The last {rest:,} tokens of {name} do not fill a sample of {width:,}, and are not read."
        )
    tally.found.note = {"dtype": layout.dtype.str, "width": width}
    tally.found.fields = _fields(layout, width)


def _layout(name: str, head: bytes, size_bytes: int, declared: str | None) -> _Layout:
    if head.startswith(arrays.MAGIC):
        layout = _npy_layout(head)
    elif (kind := _llmc_kind(head)) in _LLMC_DTYPES:
        count = _LLMC_HEADER.unpack_from(head)[2] % 2**32
        layout = _Layout(_LLMC_HEADER.size, np.dtype(_LLMC_DTYPES[kind]), count)
    elif kind == _LLMC_EVALUATION:
        raise Broken("it holds llm.c's questions for evaluation, not a run of tokens")
    elif declared is None:
        raise InvalidDataset(
            f"Nothing says what type the tokens in {name!r} have. Give --dtype (uint16 is usual up to 65,536 different "
            f'tokens, else uint32), or register a folder that also has a {DESCRIPTION}: {{"dtype": "uint16", "context": 2048}}.'
        )
    elif size_bytes % np.dtype(declared).itemsize:
        raise Broken(f"its {size_bytes:,} bytes are no whole number of {declared}")
    else:
        layout = _Layout(
            0, np.dtype(declared).newbyteorder("<"), size_bytes // np.dtype(declared).itemsize
        )
    if declared and declared != layout.dtype.name:
        raise InvalidDataset(
            f"The header of {name!r} says that its tokens are {layout.dtype.name}, not {declared}. Leave the dtype out."
        )
    arrays.check_size(size_bytes, layout.offset + layout.tokens * layout.dtype.itemsize)
    return layout


def _npy_layout(head: bytes) -> _Layout:
    length, shape, dtype, is_by_columns = arrays.header_of(head)
    if dtype.name not in DTYPES or len(shape) not in (1, 2) or shape[1:] in ((0,), (1,)):
        raise Broken(
            f"it holds {dtype.name}{list(shape)}, while tokens are integers, in one run or in rows of at least two "
            "(for the rows of any array, give --format npy)"
        )
    if len(shape) == 1:
        return _Layout(length, dtype, shape[0])
    if is_by_columns:
        raise Broken("it is stored column by column; save numpy.ascontiguousarray of it")
    return _Layout(length, dtype, shape[0] * shape[1], shape[1])


def _llmc_kind(head: bytes) -> tuple[int, int]:
    magic, version, _ = _LLMC_HEADER.unpack_from(head.ljust(_LLMC_HEADER.size, b"\0"))
    return magic, version


def _width(name: str, layout: _Layout, context: int | None) -> int:
    if layout.width and context not in (None, layout.width - 1):
        raise InvalidDataset(
            f"The rows of {name!r} are its samples, and have {layout.width:,} tokens: that is a context of "
            f"{layout.width - 1:,}, not of {context:,}. Leave the context out."
        )
    if layout.width:
        return layout.width
    if context is None:
        raise InvalidDataset(
            f"Nothing says how long the samples in {name!r} are. Give --context, such as 2048, or register "
            f'a folder that also has a {DESCRIPTION} with "context". If these are no tokens, give --format npy.'
        )
    return context + 1


def _check_ids(ids: NDArray[Any], first: int, vocabulary: int | None) -> None:
    """Raise ``Broken`` for out-of-range token ids, which catches a wrong dtype before it trips a GPU assertion.

    ``first`` is the position of ``ids[0]`` in the file, for the message.
    """
    limit = vocabulary or 2**63
    if int(ids.min()) < 0 or int(ids.max()) >= limit:
        at = int(np.argmax((ids < 0) | (ids >= limit)))
        bounds = f"within the vocabulary of {vocabulary:,}" if vocabulary else "an id"
        raise Broken(
            f"its token {first + at + 1:,} is {ids[at]}, which is not {bounds} (is the dtype right?)"
        )


FORMAT: Format = Tokens()
