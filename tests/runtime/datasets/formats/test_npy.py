"""The rows of arrays in .npy files."""

from __future__ import annotations

import gzip
import io
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from distroml.runtime.datasets.formats import npy
from tests.runtime.datasets.indexed import dataset_of, types_of
from tests.runtime.datasets.samples import npy_bytes
from tests.runtime.datasets.written import Files, read, refusal

FLOATS, INTEGERS = npy_bytes(np.ones((4, 3), np.float32)), npy_bytes(np.arange(12).reshape(4, 3))


@pytest.mark.integration
@pytest.mark.parametrize("dtype", ["<f2", ">f4", "<f8", ">c8", "?", ">i2", "u1", ">u8"])
def test_rows_are_those_that_numpy_loads(dtype: str) -> None:
    for shape in ((70,), (70, 1), (70, 5), (9, 2, 3, 4)):
        for order in "CF":
            data = npy_bytes(np.random.default_rng(0).uniform(0, 99, shape).astype(dtype, order))
            found = read(
                {"1.npy": data, "2.npy.gz": gzip.compress(data)}, format="npy", chunk_bytes=256
            )
            rows, expected = [one["array"] for one in found.samples], np.load(io.BytesIO(data))
            assert np.array_equal(rows, [*expected, *expected])
            if len(shape) > 1:
                assert {one.dtype for one in rows} == {expected.dtype.newbyteorder("=")}
                assert all(one.flags.writeable and one.flags.c_contiguous for one in rows)


@pytest.mark.filterwarnings("ignore:Stored array in format 3.0")
def test_the_members_of_a_structured_array_are_fields(tmp_path: Path) -> None:
    members = [
        ("x", ">f4", 2),
        ("名", "U3"),
        ("at", "M8[s]"),
        ("in", [("for", "m8[ms]"), ("y", "i1")]),
    ]
    rows = [([1, 2], "ab", "2024-01-02T03:04:05", (1500, 7)), ([3, 4], "", "NaT", (0, 8))]
    found = read({"a.npy": (data := npy_bytes(np.array(rows, members)))})
    assert types_of(found.index) == {
        "x": "float32[2]",
        "名": "string",
        "at": "string",
        "in": "{for: float64, y: int8}",
    }
    (tmp_path / "a.npy").write_bytes(data)
    batch = dataset_of(tmp_path).batch([0, 1])
    assert (batch["x"].tolist(), batch["名"]) == ([[1, 2], [3, 4]], ["ab", ""])
    assert batch["at"] == ["2024-01-02T03:04:05", None]
    assert (batch["in"]["for"].tolist(), batch["in"]["y"].tolist()) == ([1.5, 0], [7, 8])


@pytest.mark.parametrize(
    ("files", "parsing", "format"),
    [
        ({"a.npy": FLOATS}, {}, "npy"),
        ({"a.npy.gz": gzip.compress(FLOATS), "empty.npy": b""}, {}, "npy"),
        ({"a.npy": INTEGERS}, {}, "tokens"),
        ({"a.npy": INTEGERS}, {"format": "npy"}, "npy"),
        ({"a_mask.npy": FLOATS, "b.npy": INTEGERS}, {}, "tokens"),
        ({"a.npy": FLOATS, "b.npy": INTEGERS}, {"on_error": "skip"}, "tokens"),
    ],
)
def test_integers_stay_tokens(files: Files, parsing: dict[str, Any], format: str) -> None:
    summary = read(files, **parsing).index.summary
    assert summary.format == format
    assert not any("whatever the name" in one for one in summary.warnings)


def test_inputs_and_targets_are_not_taken_for_shards_in_silence() -> None:
    for targets in (np.arange(4), np.ones((4, 2), np.float32), np.ones((4, 3))):
        said = refusal({"x.npy": FLOATS, "y.npy": npy_bytes(targets)})
        assert "'x.npy' and 'y.npy' have different fields" in said
        assert "one structured array" in said
    (warning,) = read({"x.npy": FLOATS, "y.npy": FLOATS}).index.summary.warnings
    assert "unlike names" in warning


@pytest.mark.parametrize(
    ("data", "said"),
    [
        (FLOATS[:-1], "it is cut off"),
        (FLOATS * 2, "more than its header says"),
        (npy_bytes(np.array([{}])), "pickled objects"),
        (npy_bytes(1.5), "a single value"),
        (npy_bytes(np.ones((3, 0))), "rows are empty"),
        (npy_bytes(np.ones((99, 2), order="F")), "numpy.ascontiguousarray"),
        (npy_bytes(np.array(["a"]))[:-1] + b"\x7f", "text is damaged"),
    ],
    ids=lambda value: str(len(value)),
)
def test_a_file_that_cannot_be_read(data: bytes, said: str, monkeypatch: Any) -> None:
    monkeypatch.setattr(npy, "MAX_BY_COLUMNS_BYTES", 1000)
    files: Files = {"1.npy": FLOATS, "2.npy": data}
    assert said in refusal(files).partition("2.npy: ")[2]
    assert len(read(files, on_error="skip").samples) == 4


def test_integers_that_are_no_tokens_name_the_option() -> None:
    for shape in ((4,), (4, 2, 2)):
        assert "--format npy" in refusal({"a.npy": npy_bytes(np.ones(shape, np.uint8))})
