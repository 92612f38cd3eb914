"""Generated tables and queries, against pyarrow's select, cast and filter. ``TABLE_SEEDS=1000`` tries more."""

from __future__ import annotations

import json
import operator
import os
import random
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv
import pyarrow.parquet as pq
import pytest

from distroml.errors import InvalidDataset
from tests.runtime.datasets.indexed import samples_of

pytestmark = pytest.mark.integration

SEEDS = int(os.environ.get("TABLE_SEEDS", "40"))
VALUES: dict[str, list[Any]] = {
    "n": [-129, -1, 0, 1, 7, 255, 70_000],
    "small": [0, 1],
    "the score": [-2.0, 0.1, 0.5, 3.0, 1e10],
    "word": ["a", "b c", "é", "it's", "zz"],
    "ok": [True, False],
}
TARGETS = {
    "n": ["int8", "uint32", "int32", "float32", "string"],
    "small": ["bool", "uint8", "float64"],
    "the score": ["float32", "float64", "int64"],
    "ok": ["int8"],
}
OPERATORS = {"==": operator.eq, "!=": operator.ne, "<": operator.lt, ">=": operator.ge}


def drawn_filter(draw: random.Random, names: list[str], depth: int = 2) -> tuple[str, Any]:
    """In our words and in pyarrow's."""
    kind = draw.choice(["compare", "compare", "in", "null", "len", *["and", "or", "not"] * depth])
    if kind in ("and", "or", "not"):
        (one, first), (other, second) = (drawn_filter(draw, names, depth - 1) for _ in range(2))
        if kind == "not":
            return f"not ({one})", ~first
        return f"({one}) {kind} ({other})", first & second if kind == "and" else first | second
    name, sign = draw.choice(names), draw.choice(list(OPERATORS))
    field, values = pc.field(name), draw.sample(VALUES[name], 2)
    if kind == "len":
        return f"len(word) {sign} 2", OPERATORS[sign](pc.utf8_length(pc.field("word")), 2)
    if kind == "null":
        return f"`{name}` is null", field.is_null()
    if kind == "in":  # its isin is false for a null, where SQL's is null
        return f"`{name}` in {values!r}", (field == values[0]) | (field == values[1])
    return f"`{name}` {sign} {values[0]!r}", OPERATORS[sign](field, values[0])


def write(table: pa.Table, path: Path) -> None:
    if path.suffix == ".parquet":
        pq.write_table(table, path, row_group_size=9)
    elif path.suffix == ".csv":
        pyarrow.csv.write_csv(table, path)
    elif path.suffix == ".jsonl":
        rows = (
            {name: one for name, one in row.items() if one is not None} for row in table.to_pylist()
        )
        path.write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    else:
        with pa.ipc.new_file(path, table.schema) as writer:
            writer.write_table(table, max_chunksize=9)


@pytest.mark.parametrize("suffix", ["parquet", "arrow", "jsonl", "csv"])
def test_generated_queries_match_pyarrow(suffix: str, tmp_path: Path) -> None:
    compared = 0
    for seed in range(SEEDS):
        draw, folder = random.Random(seed), tmp_path / str(seed)
        columns = {name: draw.choices([*values, None], k=60) for name, values in VALUES.items()}
        table = pa.table({"id": np.arange(60), **columns})
        folder.mkdir()
        for number, (begin, end) in enumerate([(0, 1), (1, 25), (25, 60)]):
            write(table[begin:end], folder / f"{number}.{suffix}")
        chosen = draw.sample(table.column_names, draw.randint(1, 4))
        casts = {
            name: draw.choice(TARGETS[name])
            for name in chosen
            if name in TARGETS and draw.random() < 0.5
        }
        text, expression = drawn_filter(draw, [name for name in VALUES if name not in casts])
        options = {
            "columns": tuple(chosen),
            "casts": casts or None,
            "filter": text,
            "chunk_bytes": 256,
        }
        kept = table.filter(expression).select(chosen)
        try:
            expected = kept.cast(
                pa.schema([(one.name, casts.get(one.name, one.type)) for one in kept.schema])
            )
        except pa.ArrowInvalid:
            expected = None
        if expected is None or not len(expected):
            with pytest.raises(
                InvalidDataset, match="cannot be cast" if len(kept) else "keeps none"
            ):
                samples_of(folder, **options)
            continue
        samples = samples_of(folder, **options)
        if suffix == "csv":  # it has no null for text
            samples = [
                {name: None if one == "" else one for name, one in row.items()} for row in samples
            ]
        assert repr(samples) == repr(expected.to_pylist()), (seed, options)
        compared += 1
    assert compared > SEEDS // 2
