"""MosaicML's MDS."""

from __future__ import annotations

import gzip
import json
import math
import pickle
import struct
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import zstandard

from distroml.errors import InvalidDataset
from tests.runtime.datasets.indexed import index_of, samples_of
from tests.runtime.datasets.samples import image_bytes, write_mds

PIXELS = np.arange(18, dtype=np.uint8).reshape(2, 3, 3)
PNG = image_bytes(PIXELS)
ENCODED: list[tuple[str, int | None, bytes, Any]] = [
    ("bytes", None, b"", b""),
    ("pkl", None, pickle.dumps(print), pickle.dumps(print)),
    ("json", None, b'{"a": [Infinity]}', {"a": [math.inf]}),
    ("uint16", 2, b"\xff\xff", 65535),
    ("float16", 2, struct.pack("<e", 1.5), 1.5),
    ("str_int", None, b"1" + b"0" * 30, 10**30),
    ("str_decimal", None, b"1.25", 1.25),
    ("ndarray", None, bytes([17, 2 << 2, 1, 2, 1, 0, 255, 255]), np.int16([[1, -1]])),
    ("ndarray:uint8", None, bytes([1 << 2 | 1, 44, 1]) + bytes(300), np.zeros(300, np.uint8)),
    ("ndarray:int8:2,1", 2, b"\x01\x02", np.int8([[1], [2]])),
    ("png", None, PNG, PIXELS),
    ("pil", None, struct.pack("<3I", 3, 2, 3) + b"RGB" + PIXELS.tobytes(), PIXELS),
    ("list[png]", None, struct.pack("<4I", 0, 2, len(PNG), len(PNG)) + PNG * 2, [PIXELS] * 2),
    ("jpeg_array", None, struct.pack("<2I", 1, len(PNG)) + PNG, [PIXELS]),
]


def write_texts(directory: Path, *shards: list[bytes], **options: Any) -> None:
    rows = [[{"text": text} for text in shard] for shard in shards]
    write_mds(directory, {"text": ("str", None)}, rows, **options)


def texts_in(directory: Path, **parsing: Any) -> list[str]:
    return [sample["text"] for sample in samples_of(directory, **parsing)]


def test_encodings(tmp_path: Path) -> None:
    columns = {encoding: (encoding, size) for encoding, size, _, _ in ENCODED}
    write_mds(tmp_path, columns, [[{encoding: data for encoding, _, data, _ in ENCODED}]])
    [sample] = samples_of(tmp_path)
    for encoding, _, _, expected in ENCODED:
        np.testing.assert_equal(sample[encoding], expected, encoding)
        assert getattr(sample[encoding], "dtype", None) == getattr(expected, "dtype", None)


def test_an_unknown_encoding_is_named(tmp_path: Path) -> None:
    write_mds(tmp_path, {"a": ("hologram", None)}, [[{"a": b""}]])
    with pytest.raises(InvalidDataset, match="the encoding 'hologram'"):
        index_of(tmp_path)


@pytest.mark.parametrize("compression", [("zstd:7", zstandard.compress), ("gz", gzip.compress)])
def test_compressed_shards_and_the_plain_copies_beside_them(
    compression: Any, tmp_path: Path
) -> None:
    write_texts(tmp_path, [b"a"])
    write_texts(tmp_path, [b"a"], [b"b" * 300, b"c"], compression=compression)
    assert texts_in(tmp_path, chunk_bytes=256) == ["a", "b" * 300, "c"]
    (tmp_path / "index.json").unlink()
    assert texts_in(tmp_path) == ["a", "b" * 300, "c"]


def test_brotli_is_refused_by_name(tmp_path: Path) -> None:
    write_texts(tmp_path, [b"a"], compression=("br", bytes))
    with pytest.raises(InvalidDataset, match="Brotli"):
        index_of(tmp_path, format="mds")


def test_subfolders_with_and_without_a_merged_index(tmp_path: Path) -> None:
    shards = []
    for folder, text in (("0", b"a"), ("1", b"b")):
        write_texts(tmp_path / folder, [text])
        [shard] = json.loads((tmp_path / folder / "index.json").read_text())["shards"]
        shards.append(shard | {"raw_data": {"basename": f"{folder}/shard.00000.mds"}})
    assert texts_in(tmp_path) == ["a", "b"]
    (tmp_path / "index.json").write_text(json.dumps({"shards": shards}))
    assert texts_in(tmp_path) == ["a", "b"]


def test_the_index_says_which_shards_count(tmp_path: Path) -> None:
    write_texts(tmp_path, [b"old"], [b"old"], [b"old"])
    write_texts(tmp_path, [b"a"], [b"b"])
    assert texts_in(tmp_path) == ["a", "b"]
    (tmp_path / "shard.00001.mds").unlink()
    with pytest.raises(InvalidDataset, match=r"'shard\.00001\.mds', which is not there"):
        index_of(tmp_path)
    (tmp_path / "index.json").write_text('{"shards": [')
    with pytest.raises(InvalidDataset, match=r"'index\.json', which describes the dataset"):
        index_of(tmp_path)


def test_a_broken_sample(tmp_path: Path) -> None:
    write_texts(tmp_path, [b"\xff", b"a" * 300, b"\xff", b"b", b"\xff"])
    with pytest.raises(InvalidDataset, match=r"shard\.00000\.mds, sample 1: .*utf-8"):
        index_of(tmp_path)
    assert texts_in(tmp_path, on_error="skip", chunk_bytes=256) == ["a" * 300, "b"]
