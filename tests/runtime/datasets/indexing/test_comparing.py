"""Files that do not fit each other are refused before all of them are read."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pyarrow import feather

from distroml.errors import InvalidDataset
from distroml.model.datasets.dataset import Parsing
from distroml.model.datasets.task_jobs import LOT_SUFFIX
from distroml.runtime.datasets.index import Field
from distroml.runtime.datasets.indexing.comparing import Comparison
from distroml.runtime.datasets.indexing.planning import plan
from distroml.runtime.datasets.stores.local import LocalStore
from distroml.runtime.datasets.tasks import indexing, lots
from distroml.runtime.datasets.tasks.rank import Rank


def _write(path: Path, column: str, rows: int = 30_000) -> None:
    values = np.random.default_rng(0).integers(2**62, size=rows)
    if path.suffix == ".csv":
        path.write_text("\n".join([column, *map(str, values)]))
    elif path.suffix == ".npy":
        np.save(path, values.reshape(-1, len(column)))
    elif path.suffix == ".parquet":
        pq.write_table(pa.table({column: values}), path)
    else:
        feather.write_feather(pa.table({column: values}), path)


@pytest.mark.integration
@pytest.mark.parametrize("suffix", ["csv", "npy", "parquet", "arrow"])
def test_headers_and_footers_are_compared_before_any_scan(suffix: str, tmp_path: Path) -> None:
    for number in range(6):
        _write(tmp_path / f"{number}.{suffix}", "text")
    _write(tmp_path / f"6.{suffix}", "other", rows=0)
    assert len(plan(LocalStore(tmp_path), Parsing()).files) == 7
    _write(tmp_path / f"6.{suffix}", "other")
    with pytest.raises(InvalidDataset, match=rf"6\.{suffix}"):
        plan(LocalStore(tmp_path), Parsing())


def test_a_job_ends_at_the_first_lot_that_does_not_fit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lots, "MIN_LOT_BYTES", 1)
    (place := tmp_path / "in").mkdir()
    for number, field in enumerate("aabaa"):
        (place / f"{number}.jsonl").write_text(json.dumps({field: 1}))
    with pytest.raises(InvalidDataset, match=r"2\.jsonl has no field in common with 0\.jsonl"):
        indexing.index(Rank(0, 1, tmp_path / "out"), LocalStore(place), Parsing())
    assert len(list((tmp_path / "out").glob(f"*{LOT_SUFFIX}"))) == 2


def test_json_is_not_refused_for_what_a_file_of_another_rank_may_have() -> None:
    schemas = [(name, (Field(name, "int64"),)) for name in "ac"]
    Comparison("jsonl", {}).add(schemas)
    with pytest.raises(InvalidDataset):
        Comparison("jsonl", {}).add(schemas, has_all_before=True)
