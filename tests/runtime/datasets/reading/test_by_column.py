"""Batches of tables are made by column, and are what their samples give."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from distroml.runtime.datasets.formats import by_column
from distroml.runtime.datasets.reading.dataset import Dataset
from distroml.runtime.datasets.reading.decoded import UNPACKED_VARIABLE
from tests.runtime.datasets.indexed import member_of, samples_of

ROWS = range(200)
TABLE = pa.table(
    {
        "id": list(ROWS),
        "half": np.arange(200, dtype=np.float16),
        "flag": [row % 2 == 0 for row in ROWS],
        "gaps": [row if row % 50 else None for row in ROWS],
        "text": ["é" * 9 * row if row % 7 else None for row in ROWS],
        "tokens": pa.array([list(range(3 * row)) for row in ROWS], pa.list_(pa.int32())),
        "vector": [[row / 2] * 99 for row in ROWS],
        "mask": [[row % 3 == 0] * 999 for row in ROWS],
        "turns": [[{"role": "user", "data": bytes([row]) * 999}] for row in ROWS],
    }
)


def written(place: Path, table: pa.Table) -> Path:
    (place / "year=2024").mkdir(parents=True)
    pq.write_table(table, place / "year=2024" / "a.parquet", row_group_size=100)
    return place


def assert_same(found: object, expected: object) -> None:
    with np.printoptions(threshold=2**30):
        assert repr(found) == repr(expected)


@pytest.mark.integration
@pytest.mark.parametrize("others", [[], ["id", "text"]], ids=["alone", "mixed with fewer fields"])
def test_a_batch_is_that_of_its_samples(others: list[str], tmp_path: Path) -> None:
    tables = [TABLE.drop_columns(["mask", "tokens"]), *([TABLE.select(others)] if others else [])]
    places = [written(tmp_path / str(at), one) for at, one in enumerate(tables)]
    data = Dataset([member_of(place, chunk_bytes=256) for place in places])
    assert_same(list(data.batches(16)), list(map(data.collate, data.batches(16, collate=list))))


def test_rows_that_are_wrapped_are_asked_for_their_samples() -> None:
    class Wrapped:
        def __getattr__(self, name: str) -> object:
            return getattr(plain, name)

    plain = by_column.ByColumn({"twice": lambda row: 2 * row}, 0)
    assert by_column.columns_of([plain, plain], [3, 1]) == {"twice": [6, 2]}
    assert by_column.columns_of([plain, Wrapped()], [3, 1]) is None


def test_values_are_the_same_from_a_temporary_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    expected = samples_of(written(tmp_path, TABLE))
    monkeypatch.setenv(UNPACKED_VARIABLE, "0")
    data = Dataset([member_of(tmp_path, chunk_bytes=256)])
    assert_same([data[7], data[199]], [expected[7], expected[199]])
    np.testing.assert_equal(data[:], expected)
    assert data[5]["tokens"].flags.writeable
    assert data._access._chunks._budget._segment.used_bytes
