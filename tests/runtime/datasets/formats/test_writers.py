"""Generated tables, written by pyarrow, pandas, Polars and ``datasets``: samples and batches have what the writer reads back."""

from __future__ import annotations

import datetime
import decimal
import math
import os
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pyarrow import types

from tests.runtime.datasets.indexed import dataset_of

pytestmark = pytest.mark.frameworks

SEEDS = int(os.environ.get("TABLE_SEEDS", 25))
INTEGERS = [pa.type_for_alias(f"{sign}int{bits}") for sign in ("", "u") for bits in (8, 16, 32, 64)]
NUMBERS = [*INTEGERS, pa.uint64(), pa.float16(), pa.float32(), pa.float64(), pa.bool_()]
OTHERS = [
    *(pa.string(), pa.large_string(), pa.binary(), pa.date32(), pa.time64("us"), pa.duration("ms")),
    *(pa.timestamp("ms"), pa.timestamp("us", "Asia/Tokyo"), pa.decimal128(9, 2), pa.decimal128(38, 0)),
]  # fmt: skip
WORDS = ["", "a", "größe", "two\nlines", "a text that is too long for a view of twelve bytes", "🙂"]
EPOCH = datetime.datetime(1970, 1, 1)


# --- tables ---


def drawn_type(rng: random.Random, depth: int = 0) -> pa.DataType:
    kind = rng.choice(["number"] * 3 + ["other"] * 2 + ["list", "fixed", "struct"] * (depth < 2))
    if kind in ("number", "other"):
        return rng.choice(NUMBERS if kind == "number" else OTHERS)
    if kind == "struct":
        return pa.struct({name: drawn_type(rng, depth + 1) for name in "ab"})
    if kind == "fixed":
        return pa.list_(rng.choice(NUMBERS), rng.randint(1, 3))
    return rng.choice([pa.list_, pa.large_list])(drawn_type(rng, depth + 1))


def drawn_value(rng: random.Random, kind: pa.DataType, nulls: float) -> Any:
    # Not every writer reads a null of fixed size back.
    if rng.random() < nulls and not types.is_fixed_size_list(kind):
        return None
    if types.is_struct(kind):
        return {one.name: drawn_value(rng, one.type, nulls) for one in kind}
    if types.is_nested(kind):
        length = getattr(kind, "list_size", rng.choice([0, 1, 2, 2, 2]))
        return [drawn_value(rng, kind.value_type, nulls) for _ in range(length)]
    if types.is_integer(kind):
        limits = np.iinfo(kind.to_pandas_dtype())
        return rng.choice([0, 1, 7, limits.min, limits.max, rng.randint(limits.min, limits.max)])
    if types.is_floating(kind):
        return kind.to_pandas_dtype()(rng.choice([0, 1, -2, math.inf, rng.uniform(-9, 9)]))
    if types.is_boolean(kind):
        return rng.random() < 0.5
    if types.is_decimal(kind):
        return decimal.Decimal(rng.randrange(10 ** min(kind.precision, 18))).scaleb(-kind.scale)
    if types.is_duration(kind):
        return datetime.timedelta(milliseconds=rng.randint(-(10**9), 10**9))
    if types.is_temporal(kind):
        time = EPOCH + datetime.timedelta(milliseconds=rng.randint(-(10**12), 4 * 10**12))
        return time.time() if types.is_time(kind) else time.date() if types.is_date(kind) else time
    return rng.choice(WORDS).encode() if types.is_binary(kind) else rng.choice(WORDS)


def drawn_table(rng: random.Random) -> pa.Table:
    rows, columns = rng.randint(1, 24), {}
    for number in range(rng.randint(3, 8)):
        kind, nulls = drawn_type(rng), rng.choice([0, 0, 0.2])
        columns[f"c{number}"] = pa.array([drawn_value(rng, kind, nulls) for _ in range(rows)], kind)
    return pa.table(columns)


# --- writers: each returns what its own reader makes of the files ---


def by_pyarrow(rng: random.Random, table: pa.Table, folder: Path) -> pa.Table:
    table = table.append_column(
        "word", pa.array(rng.choices(WORDS, k=len(table))).dictionary_encode()
    )
    rows = rng.choice([1, 5, 100])
    if rng.random() < 0.5:
        pq.write_table(
            table,
            folder / "a.parquet",
            row_group_size=rows,
            compression=rng.choice(["none", "snappy", "zstd"]),
            data_page_version=rng.choice(["1.0", "2.0"]),
            use_dictionary=rng.random() < 0.5,
            use_compliant_nested_type=rng.random() < 0.5,
            write_page_index=rng.random() < 0.5,
            store_schema=rng.random() < 0.7,
        )
        return pq.read_table(folder / "a.parquet")
    new, opened = rng.choice(
        [(pa.ipc.new_file, pa.ipc.open_file), (pa.ipc.new_stream, pa.ipc.open_stream)]
    )
    options = pa.ipc.IpcWriteOptions(compression=rng.choice([None, "lz4", "zstd"]))
    with new(str(folder / "a.arrow"), table.schema, options=options) as writer:
        writer.write_table(table, max_chunksize=rows)
    return opened((folder / "a.arrow").read_bytes()).read_all()


def by_pandas(rng: random.Random, table: pa.Table, folder: Path) -> pa.Table:
    import pandas as pd  # here, or each process that collects the tests would load it

    # numpy's types where they hold the values, as most frames have them.
    plain = {one.type for one in table.columns if one.type in NUMBERS}
    plain -= {one.type for one in table.columns if one.null_count}
    frame = table.to_pandas(types_mapper=lambda one: None if one in plain else pd.ArrowDtype(one))
    frame["word"] = pd.Categorical(rng.choices(WORDS, k=len(frame)))
    if rng.random() < 0.5:
        frame = frame.sample(frac=1, random_state=rng.randrange(99))
        frame.index.name = rng.choice([None, "row"])
    if rng.random() < 0.5:
        frame.to_parquet(folder / "a.parquet", row_group_size=rng.choice([3, 100]))
        read = pd.read_parquet(folder / "a.parquet", dtype_backend="pyarrow")
    else:
        frame.to_feather(folder / "a.feather", chunksize=rng.choice([3, 100]))
        read = pd.read_feather(folder / "a.feather", dtype_backend="pyarrow")
    return pa.Table.from_pandas(read, preserve_index=False)


def by_polars(rng: random.Random, table: pa.Table, folder: Path) -> pa.Table:
    import polars as pl

    words = pl.Series(rng.choices(WORDS, k=len(table)), dtype=pl.Categorical)
    frame = pl.DataFrame(table).with_columns(word=words)
    if (kind := rng.choice(["parquet", "file", "stream"])) == "parquet":
        frame.write_parquet(folder / "a.parquet", row_group_size=rng.choice([3, 100]))
        return pl.read_parquet(folder / "a.parquet").to_arrow()
    compression = rng.choice(["uncompressed", "lz4", "zstd"])
    if kind == "file":
        frame.write_ipc(folder / "a.arrow", compression=compression, record_batch_size=5)
        return pl.read_ipc(folder / "a.arrow").to_arrow()
    frame.write_ipc_stream(folder / "a.arrow", compression=compression)
    return pl.read_ipc_stream(folder / "a.arrow").to_arrow()


def by_datasets(rng: random.Random, table: pa.Table, folder: Path) -> pa.Table:
    import datasets

    grids = [[[rng.randrange(9) for _ in range(3)] for _ in range(2)] for _ in range(len(table))]
    features = {"grid": datasets.Array2D((2, 3), "int16"), "label": datasets.ClassLabel(9)}
    own = {"grid": grids, "label": [one[0][0] for one in grids]}
    parts = [datasets.Dataset(table), datasets.Dataset.from_dict(own, datasets.Features(features))]
    dataset = datasets.concatenate_datasets(parts, axis=1)
    if rng.random() < 0.5:
        dataset.save_to_disk(folder, num_shards=min(len(table), 2))
        read = datasets.load_from_disk(str(folder))
    else:
        dataset.to_parquet(folder / "a.parquet", batch_size=rng.choice([3, 100]))
        read = datasets.Dataset.from_parquet(
            str(folder / "a.parquet"), cache_dir=str(folder.with_name("cache"))
        )
    return read.data.table


# --- what the manual promises ---


def expected(value: Any, kind: pa.DataType) -> Any:
    """The value of a sample, from the one that pyarrow gives."""
    kind = getattr(kind, "storage_type", kind)
    if value is None:
        return None
    if types.is_struct(kind):
        return {one.name: expected(value[one.name], one.type) for one in kind}
    if types.is_nested(kind):
        items = [expected(one, kind.value_type) for one in value]
        if kind.value_type in NUMBERS and None not in items:
            return np.array(items, kind.value_type.to_pandas_dtype())
        shapes = {one.shape if isinstance(one, np.ndarray) else None for one in items}
        return np.array(items) if len(shapes) == 1 and None not in shapes else items
    if types.is_decimal(kind):
        return float(value) if kind.scale else int(value)
    if types.is_duration(kind):
        return value.total_seconds()
    return float(value) if types.is_floating(kind) else value


def assert_same(found: Any, wanted: Any, where: str) -> None:
    if isinstance(wanted, datetime.date | datetime.time):
        kind = datetime.datetime if isinstance(wanted, datetime.datetime) else type(wanted)
        assert kind.fromisoformat(found) == wanted, where
        return
    assert type(found) is type(wanted), where
    if isinstance(wanted, np.ndarray):
        np.testing.assert_array_equal(found, wanted, where, strict=True)
    elif isinstance(wanted, dict):
        assert list(found) == list(wanted), where
        for name, one in wanted.items():
            assert_same(found[name], one, f"{where}.{name}")
    elif isinstance(wanted, list):
        assert len(found) == len(wanted), where
        for place, one in enumerate(wanted):
            assert_same(found[place], one, f"{where}[{place}]")
    else:
        assert found == wanted, where


def expected_batch(values: list[Any], column: list[Any]) -> Any:
    """Return the batch expected for some values of a column. The whole column decides its type."""
    kinds = set(map(type, values))
    if kinds == {dict}:
        return {
            name: expected_batch(
                [one[name] for one in values], [one[name] for one in column if one]
            )
            for name in values[0]
        }
    if kinds == {np.ndarray} and len({one.shape for one in values}) == 1:
        return np.stack(values)
    if kinds == {list} and len(set(map(len, values))) == 1 and values[0]:
        flat = [item for one in values for item in one]
        items = expected_batch(flat, flat)
        is_even = isinstance(items, np.ndarray)
        return items.reshape(len(values), -1, *items.shape[1:]) if is_even else values
    if kinds == {int}:
        return np.array(values, np.uint64 if max(one or 0 for one in column) >= 2**63 else np.int64)
    if kinds in ({float}, {bool}):
        return np.array(values, np.float32 if kinds == {float} else bool)
    return values


def as_arrays(batch: Any) -> Any:
    """Batches have tensors if another test has imported torch."""
    if isinstance(batch, dict):
        return {name: as_arrays(one) for name, one in batch.items()}
    return batch.numpy() if hasattr(batch, "numpy") else batch


@pytest.mark.parametrize("write", [by_pyarrow, by_pandas, by_polars, by_datasets])
def test_samples_and_batches_have_what_the_writer_reads_back(
    write: Callable[[random.Random, pa.Table, Path], pa.Table], tmp_path: Path
) -> None:
    for seed in range(SEEDS):
        rng, folder = random.Random(f"{write.__name__} {seed}"), tmp_path / str(seed)
        folder.mkdir()
        table = write(rng, drawn_table(rng), folder)
        dataset = dataset_of(folder, chunk_bytes=rng.choice([256, 2**20]))
        names = [one.name for one in dataset.fields if not one.is_index]
        assert (names, len(dataset)) == (table.column_names, len(table)), f"seed {seed}"
        samples = list(dataset)
        draws = [rng.choices(range(len(table)), k=size) for size in (1, 1, 2, 3, 8)]
        batches = [as_arrays(dataset.batch(ids)) for ids in draws]
        for name in names:
            kind = table[name].type
            where = f"seed {seed}, {kind}: {name}"
            column = [expected(one, kind) for one in table[name].to_pylist()]
            assert_same([one[name] for one in samples], column, where)
            for ids, batch in zip(draws, batches, strict=True):
                wanted = expected_batch([column[one] for one in ids], column)
                assert_same(batch[name], wanted, f"{where} of the batch {ids}")
