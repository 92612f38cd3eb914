"""Serializes samples deterministically as JSON Lines, binary records, or a continuous token stream."""

from __future__ import annotations

import contextlib
import json
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterable, Iterator, Sized
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec
import numpy as np

from distroml.common.decoders import decode_json
from distroml.errors import InvalidDataset
from distroml.model.datasets.dataset import Parsing
from distroml.model.datasets.task_jobs import DEFAULT_CONTEXT, LEFT_OVER, Preparation
from distroml.runtime.datasets.formats import pictures, samples
from distroml.runtime.datasets.formats.interface import Rows, Sample
from distroml.runtime.datasets.index import PREPARED, Summary
from distroml.runtime.datasets.indexing.planning import Plan, plan
from distroml.runtime.datasets.stores.interface import DataStore

FILE_BYTES = 64 * 2**20
"""The target size of an output file, which ends with the sample that reaches it."""
BATCH_CHARACTERS = 2**20
"""The number of characters tokenized per batch, in parallel on all CPUs."""
END_TOKENS: Final = ("<|endoftext|>", "<|end_of_text|>", "</s>", "<eos>", "[EOS]", "[SEP]")

_JSON_TYPES: Final = frozenset({"string", "int64", "float64", "bool", "null"})
_KEPT: Final = ("classes", "vocabulary", "context", "eos")
"""The settings that are copied from the source dataset because they define what its samples mean."""
_PLAIN: Final = frozenset({str, int, float, bool, type(None)})
_Sized = TypeVar("_Sized", bound=Sized)


class Unfit(Exception):
    """Raised when a sample cannot be written. The message is a clause to follow the sample's name.

    Args:
        number: the sample's id, needed if later samples may have been read already.
    """

    def __init__(self, why: str, number: int | None = None) -> None:
        super().__init__(why)
        self.number = number


class Packer(ABC):
    """Converts samples into the output files of ``prepare``."""

    suffix: str
    parsing: Parsing
    """The options for reading the output files."""
    beside: dict[str, bytes]
    """The sidecar files that describe the output, by name."""

    def read(self, rows: Rows, row: int) -> Sample:
        return rows[row]

    @abstractmethod
    def taken(self, sample: Sample, number: int) -> Any:
        """Convert a sample to the item that ``files`` consumes, or raise ``Unfit``.

        The sample must derive from the most recent ``read``, whose source id is ``number``.
        """

    @abstractmethod
    def files(self, taken: Iterable[Any], tally: Counter[str]) -> Iterator[bytes]: ...

    def planned(self, store: DataStore) -> Plan:
        return plan(store, self.parsing)


def fits_lines(source: Summary) -> bool:
    """Return whether a dataset's samples survive a round trip through JSON Lines unchanged."""
    if source.settings.get("query", {}).get("casts"):
        return False
    if source.format in ("jsonl", "text"):
        return True
    return all(
        (source.format == "csv" or field.type in _JSON_TYPES)
        and not (field.classes or field.is_index)
        for field in source.fields
    )


def has_files(sample: Sample) -> bool:
    """Return whether a sample contains bytes or a multi-dimensional array, such as an image."""
    shapes = (getattr(value, "shape", ()) for value in sample.values())
    return _has_bytes(sample) or any(len(shape) > 1 for shape in shapes)


class RecordPacker(Packer):
    """Writes samples as MessagePack records, preserving arrays, bytes and encoded images.

    Args:
        is_unchanged: whether there is no transform, so that the samples keep the fields of ``source``.
    """

    suffix = ".samples"
    parsing = Parsing()

    def __init__(
        self, source: Summary, *, is_unchanged: bool, file_bytes: int = FILE_BYTES
    ) -> None:
        self.beside = {}
        self._is_unchanged, self._file_bytes = is_unchanged, file_bytes
        self._images: list[tuple[Any, bytes]] = []
        self._taking = pictures.Taking(source.settings.get(pictures.SETTING, "rgb"))
        self._settings = pictures.settings_of(self._taking.how)
        if is_unchanged:
            self._settings |= {key: source.settings[key] for key in _KEPT if key in source.settings}
            self._settings[samples.FIELDS] = msgspec.to_builtins(source.fields)

    def read(self, rows: Rows, row: int) -> Sample:
        self._images = []
        return pictures.Taking(files=self._images).run(rows.__getitem__, row)

    def taken(self, sample: Sample, number: int) -> bytes:
        try:
            return samples.record_of(sample, self._file_of)
        except (TypeError, ValueError, OverflowError, RecursionError) as error:
            raise Unfit(f"cannot be written: {error}") from None

    def files(self, taken: Iterable[bytes], tally: Counter[str]) -> Iterator[bytes]:
        return (b"".join([samples.MAGIC, *batch]) for batch in batches(taken, self._file_bytes))

    def planned(self, store: DataStore) -> Plan:
        return Plan(format=PREPARED, files=list(store.list()), settings=self._settings)

    def _file_of(self, value: Any) -> bytes | None:
        file = next((file for pixels, file in self._images if pixels is value), None)
        if file is None or self._is_unchanged:
            return file
        # A transform may have modified the pixels in place.
        return file if np.array_equal(value, self._taking.run(pictures.pixels_of, file)) else None


class LinePacker(Packer):
    """Writes samples as JSON Lines.

    Args:
        is_unchanged: whether there is no transform, so that values such as NaN are written as they were read.
    """

    suffix = ".jsonl"
    parsing = Parsing(format="jsonl", encoding="utf-8")

    def __init__(self, *, is_unchanged: bool, file_bytes: int = FILE_BYTES) -> None:
        self.beside = {}
        self._is_unchanged, self._file_bytes = is_unchanged, file_bytes
        self._encoder = msgspec.json.Encoder(enc_hook=_plain)

    def taken(self, sample: Sample, number: int) -> bytes:
        try:
            line = self._encoded(sample) + b"\n"
        except (TypeError, ValueError, OverflowError, RecursionError) as error:
            raise Unfit(f"cannot be written as JSON: {error}") from None
        for name, value in sample.items():
            if _has_bytes(value):
                raise Unfit(
                    f"has bytes in {name!r}, which JSON cannot hold. Have the transform decode them, or leave them out"
                )
        return line

    def files(self, taken: Iterable[bytes], tally: Counter[str]) -> Iterator[bytes]:
        return (b"".join(lines) for lines in batches(taken, self._file_bytes))

    def _encoded(self, sample: Sample) -> bytes:
        if not self._is_unchanged:
            return self._encoder.encode(sample)
        with contextlib.suppress(UnicodeEncodeError):  # half of a surrogate pair
            line = self._encoder.encode(sample)
            if b"null" not in line or decode_json(line) == sample:
                return line
        return json.dumps(sample, separators=(",", ":")).encode()


class TokenPacker(Packer):
    """Writes documents as one continuous token stream, adding only the end token after each.

    Raises:
        InvalidDataset: the tokenizer cannot be loaded, or has no such end token.
    """

    suffix = ".bin"
    parsing = Parsing(format="tokens")

    def __init__(self, tokenizer: Path, how: Preparation, file_bytes: int = FILE_BYTES) -> None:
        self._tokenizer = load_tokenizer(tokenizer)
        vocabulary: dict[str, int] = self._tokenizer.get_vocab()
        self._end = end_token(vocabulary, how.eos)
        self._field, context = how.field or "text", how.context or DEFAULT_CONTEXT
        size = max(vocabulary.values()) + 1
        self._dtype = dtype_for(size)
        self._sample_bytes = (context + 1) * self._dtype.itemsize
        self._file_bytes = -(-file_bytes // self._sample_bytes) * self._sample_bytes
        description = {
            "dtype": self._dtype.name,
            "context": context,
            "vocabulary": size,
            "eos": self._end,
        }
        self.beside = {"tokens.json": msgspec.json.encode(description) + b"\n"}

    def taken(self, sample: Sample, number: int) -> str:
        return text_of(sample, self._field)

    def files(self, taken: Iterable[str], tally: Counter[str]) -> Iterator[bytes]:
        stream = bytearray()
        for texts in batches(taken, BATCH_CHARACTERS):
            for encoded in tokenized(self._tokenizer, texts):
                stream += np.array([*encoded.ids, self._end], self._dtype).tobytes()
            while len(stream) >= self._file_bytes:
                yield bytes(stream[: self._file_bytes])
                del stream[: self._file_bytes]
        left_over = len(stream) % self._sample_bytes
        tally[LEFT_OVER] += left_over // self._dtype.itemsize
        if len(stream) > left_over:
            yield bytes(stream[: len(stream) - left_over])


def text_of(sample: Sample, field: str) -> str:
    if field not in sample:
        has = ", ".join(map(str, sample)) or "none"
        raise Unfit(f"has no field {field!r} (it has: {has}). Name the text with --field")
    text = sample[field]
    if not isinstance(text, str):
        kind = "null" if text is None else type(text).__name__
        raise Unfit(
            f"has {kind} in {field!r}, not text. Name another --field, or have a --transform fix or drop it"
        )
    refuse_surrogates(text, repr(field))
    return text


def refuse_surrogates(text: str, where: str) -> None:
    if not text.isascii():
        try:
            text.encode()
        except UnicodeEncodeError:
            raise Unfit(f"has half of a surrogate pair in {where}") from None


def tokenized(tokenizer: Any, texts: list[str]) -> Any:
    try:
        return tokenizer.encode_batch(texts, add_special_tokens=False)
    except Exception as error:  # the library raises nothing more specific
        raise InvalidDataset(f"The tokenizer fails on the text: {error}.") from None


def dtype_for(vocabulary: int) -> np.dtype[Any]:
    return np.dtype("<u2" if vocabulary <= 2**16 else "<u4")


def batches(items: Iterable[_Sized], size: int) -> Iterator[list[_Sized]]:
    batch, filled = [], 0
    for item in items:
        batch.append(item)
        filled += len(item) + 1
        if filled >= size:
            yield batch
            batch, filled = [], 0
    if batch:
        yield batch


def _has_bytes(value: Any) -> bool:
    """Return whether a value contains bytes at any depth, which JSON would turn into a base64 string."""
    waiting = [value]
    while waiting:
        value = waiting.pop()
        if isinstance(value, bytes | bytearray | memoryview):
            return True
        inner = value.values() if isinstance(value, dict) else value
        if isinstance(value, dict | list | tuple) and not _PLAIN.issuperset(map(type, inner)):
            waiting += inner
    return False


def _plain(value: Any) -> Any:
    """Convert an array, tensor or numpy scalar to Python values for the JSON encoder."""
    if not hasattr(value, "tolist"):
        raise TypeError(f"it has a value of type {type(value).__name__}")
    return value.tolist()


def load_tokenizer(path: Path) -> Any:
    try:
        from tokenizers import Tokenizer
    except ImportError:
        raise InvalidDataset(
            "A tokenizer needs the package tokenizers on all nodes: pip install '.[data]' in DistroML's repository."
        ) from None
    try:
        tokenizer = Tokenizer.from_file(str(path))
    except Exception as error:  # the library raises nothing more specific
        raise InvalidDataset(
            f"The tokenizer cannot be loaded: {error}. Name a tokenizer.json, as the libraries tokenizers and transformers "
            "save it."
        ) from None
    # The file may have the settings of its last use, which would cut documents short.
    tokenizer.no_truncation()
    tokenizer.no_padding()
    if getattr(tokenizer.model, "dropout", None):
        tokenizer.model.dropout = None
    return tokenizer


def end_token(vocabulary: dict[str, int], named: str | None) -> int:
    usual = next((token for token in END_TOKENS if token in vocabulary), None)
    token = usual if named is None else named
    if token is None:
        raise InvalidDataset(
            f"The tokenizer has none of {', '.join(END_TOKENS)}. Name the token that ends a document with --eos."
        )
    if token not in vocabulary:
        perhaps = f", such as {usual}" if usual else ""
        raise InvalidDataset(
            f"The tokenizer has no token {token!r}. Give --eos one that it has{perhaps}."
        )
    return vocabulary[token]
