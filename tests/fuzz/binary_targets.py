"""The binary formats of datasets whose framing is read by our own code."""

from __future__ import annotations

import io
import tarfile
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Final

import numpy as np

from distroml.errors import InvalidDataset
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.formats import audio_framing
from distroml.runtime.datasets.formats.interface import Chunk
from distroml.runtime.datasets.formats.known import format_named
from distroml.runtime.datasets.formats.samples import MAGIC, record_of
from tests.fuzz.target import Target, caught
from tests.runtime.datasets.samples import (
    audio_bytes,
    image_bytes,
    npy_bytes,
    write_dataset,
    write_tar,
)

_PARSING: Final = Parsing(on_error="skip", chunk_bytes=256)
_SETTINGS: Final = {
    "dtype": None,
    "context": 2,
    "vocabulary": None,
    "classes": [],
    "class_level": 0,
}


def samples(name: str, data: bytes) -> None:
    """Each sample that the scan of a file has counted can be read."""
    format = format_named(name)
    try:
        found = format.scan("a", io.BytesIO(data), _PARSING, _SETTINGS)
    except InvalidDataset:
        return
    shared = data[found.shared.offset :][: found.shared.length] if found.shared else b""
    names = {field.name for field in found.fields}
    for offset, length, count, _, detail in found.cuts:
        stored = data[offset : offset + length]
        chunk = Chunk(stored, "a", len(data), offset, count, detail, shared, found.note, {})
        rows = format.decode(chunk)
        assert all(set(map(str, rows[row])) <= names for row in range(count))


def prepared(data: bytes) -> None:
    """Its scan does not decode what ``prepare`` has just encoded, so reading a sample may be refused too."""
    caught(partial(samples, "samples"), data, InvalidDataset)


def _archives() -> Iterator[bytes]:
    members = [("a.json", b'{"a": 1}'), (f"{'b' * 101}/b.npy", npy_bytes(np.ones(2)))]
    for format in (tarfile.USTAR_FORMAT, tarfile.GNU_FORMAT, tarfile.PAX_FORMAT):
        with tempfile.NamedTemporaryFile() as file:
            write_tar(Path(file.name), members, format)
            data = file.read().rstrip(b"\0")
        yield data + bytes(-len(data) % tarfile.BLOCKSIZE + tarfile.BLOCKSIZE)


def _shards() -> list[bytes]:
    with tempfile.TemporaryDirectory() as directory:
        return [(write_dataset("mds", Path(directory), 6, 1) / "shard.00000.mds").read_bytes()]


def _tokens() -> list[bytes]:
    return [npy_bytes(np.arange(12, dtype=np.uint16).reshape(shape)) for shape in (12, (4, 3))]


def _arrays() -> list[bytes]:
    members = [
        ("x", ">f4", (2,)),
        ("s", "U2"),
        ("in", [("t", "M8[s]"), ("d", "m8[ms]"), ("b", "S2")]),
    ]
    arrays = np.ones(5), np.ones((3, 2, 2), np.float16, order="F"), np.zeros(3, members)
    return list(map(npy_bytes, arrays))


def _sounds() -> list[bytes]:
    frames = np.sin(np.arange(400) / 3) / 2
    kinds = ("WAV", "RF64", "AIFF", "NIST", "FLAC", "MP3")
    # An encoder gives each Ogg file another serial number, so this is an empty last page with its checksum.
    page = b"OggS\0\x04" + bytes(21)
    ogg = page[:22] + audio_framing._ogg_checksum(page) + page[26:]
    return [ogg, *(audio_bytes(frames, 8000, kind) for kind in kinds)]


def _records() -> list[bytes]:
    pixels = np.zeros((2, 2, 3), np.uint8)
    sample = {"n": 1, "raw": b"a", "image": pixels, "in": {"row": np.ones(2), "texts": ["a"]}}
    record = record_of(sample, lambda value: image_bytes(value) if value is pixels else None)
    return [MAGIC + record, MAGIC + record * 3]


TARGETS: Final = (
    Target("dataset_tar", partial(samples, "webdataset"), lambda: list(_archives()), 1),
    Target("dataset_mds", partial(samples, "mds"), _shards, 1),
    Target("dataset_tokens", partial(samples, "tokens"), _tokens, 1),
    Target("dataset_npy", partial(samples, "npy"), _arrays, 1),
    Target("dataset_audio", partial(samples, "audio"), _sounds, 1),
    Target("dataset_samples", prepared, _records, 1),
)
