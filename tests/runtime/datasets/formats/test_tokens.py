"""Token ids in .bin and .npy files."""

from __future__ import annotations

import json
import struct
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from distroml.errors import InvalidDataset
from tests.runtime.datasets.indexed import index_of, samples_of
from tests.runtime.datasets.samples import npy_bytes

IDS = np.arange(60_000, 60_006)
ROWS = IDS.reshape(2, 3).tolist()
RAW = IDS.astype("<u2").tobytes()


def llmc(magic: int, version: int, dtype: str, count: int = 6) -> bytes:
    return struct.pack("<3i1012x", magic, version, count) + IDS.astype(dtype).tobytes()


def megatron_index(code: int) -> bytes:
    return b"MMIDIDX\0\0" + struct.pack("<QBQQ", 1, code, 1, 2)


def described(**settings: Any) -> bytes:
    return json.dumps(settings).encode()


def write(directory: Path, files: dict[str, bytes]) -> Path:
    for name, data in files.items():
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_bytes(data)
    return directory


@pytest.mark.parametrize(
    ("files", "options", "dtype"),
    [
        ({"a.bin": RAW}, {"dtype": "uint16", "context": 2}, "uint16"),
        ({"a.bin": RAW, "tokens.json": described(dtype="uint16", context=2)}, {}, "uint16"),
        (
            {"d/a.bin": RAW, "d/tokens.json": described(dtype="uint16", context=9)},
            {"context": 2},
            "uint16",
        ),
        ({"a.npy": npy_bytes(IDS.astype(">u4"))}, {"context": 2}, "uint32"),
        ({"a.npy": npy_bytes(IDS.reshape(2, 3))}, {}, "int64"),
        ({"without-header.npy": RAW}, {"dtype": "uint16", "context": 2}, "uint16"),
        ({"a.bin": llmc(20240520, 1, "<u2")}, {"context": 2}, "uint16"),
        ({"a.bin": llmc(20240801, 7, "<u4")}, {"context": 2}, "uint32"),
        (
            {"a.bin": IDS.astype("<i4").tobytes(), "a.idx": megatron_index(4)},
            {"context": 2},
            "int32",
        ),
    ],
)
def test_where_type_and_context_come_from(
    files: dict[str, bytes], options: dict[str, Any], dtype: str, tmp_path: Path
) -> None:
    index = index_of(write(tmp_path, files), **options)
    assert index.summary.settings == {"dtype": dtype, "context": 2, "vocabulary": None}
    tokens = [sample["tokens"] for sample in samples_of(tmp_path, index)]
    assert ([one.tolist() for one in tokens], tokens[0].dtype) == (ROWS, np.int64)


def test_what_is_left_at_the_end_is_said(tmp_path: Path) -> None:
    index = index_of(write(tmp_path, {"a.bin": RAW}), dtype="uint16", context=3)
    assert index.extent.samples == 1
    assert "last 2 tokens of a.bin" in index.summary.warnings[0]


@pytest.mark.parametrize(
    ("files", "options", "said"),
    [
        ({"a.bin": RAW}, {"context": 2, "on_error": "skip"}, "Give --dtype"),
        ({"a.bin": RAW}, {"dtype": "uint16"}, "Give --context"),
        ({"a.bin": RAW}, {"dtype": "float16", "context": 2}, "They can be uint8"),
        ({"a.bin": RAW}, {"dtype": "int16", "context": 2}, "token 1 is -5536.*dtype right"),
        ({"a.bin": RAW}, {"dtype": "uint16", "context": 6}, "no samples.*do not fill"),
        (
            {"a.bin": RAW, "tokens.json": described(dtype="uint16", context=2, vocabulary=60_004)},
            {},
            "token 5 is 60004.*vocabulary of 60,004",
        ),
        ({"a.bin": RAW, "tokens.json": described(context="2")}, {}, r"tokens\.json.*\$\.context"),
        ({"a.bin": RAW, "a.idx": megatron_index(8)}, {"dtype": "int32"}, r"a\.idx that they are"),
        ({"a.bin": RAW, "a.idx": megatron_index(7)}, {}, "cannot be read from the index"),
        ({"a.bin": llmc(20240520, 1, "<u2", 7)}, {"context": 2}, "cut off"),
        ({"a.bin": llmc(20240522, 1, "<u2")}, {"context": 2}, "llm.c's questions"),
        ({"a.npy": npy_bytes(IDS)}, {"dtype": "uint16", "context": 2}, "are int64, not uint16"),
        ({"a.npy": npy_bytes(IDS.reshape(2, 3))}, {"context": 3}, "context of 2, not of 3"),
        ({"a.npy": npy_bytes(IDS.reshape(2, 3).T)}, {}, "column by column"),
        ({"a.npy": npy_bytes(IDS / 2)}, {"context": 2}, r"float64\[6\], while tokens are integers"),
        (
            {"a.npy": npy_bytes(IDS.reshape(2, 3)), "b.npy": npy_bytes(IDS.reshape(3, 2))},
            {},
            r"int64\[3\] in one and int64\[2\] in the other",
        ),
        ({"train.bin": RAW, "val.bin": RAW}, {}, r"splits \(train, val\).*--include 'train\*'"),
    ],
)
def test_nothing_is_guessed(
    files: dict[str, bytes], options: dict[str, Any], said: str, tmp_path: Path
) -> None:
    with pytest.raises(InvalidDataset, match=said):
        index_of(write(tmp_path, files), **options)
