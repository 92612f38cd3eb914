"""A field has one type in all batches, also where the files have no schema."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest
import torch

from distroml.runtime.datasets.index import Field
from distroml.runtime.datasets.reading.dataset import Dataset
from distroml.runtime.datasets.schema.value_types import MAX_SEEN_PARTS
from tests.runtime.datasets.indexed import dataset_of, member_of
from tests.runtime.datasets.samples import write_mds, write_tar

ROWS = [
    {"score": 1, "id": 7, "box": [[1, 2]], "meta": {"weight": 2, "n": 1}},
    {"score": 0.5, "id": 2**64 - 99, "box": [[0.5, 2]], "meta": {"weight": 0.5, "n": 2}},
]
FLOAT = torch.float32
TYPES = {
    "score": FLOAT,
    "id": torch.uint64,
    "box": FLOAT,
    "meta": {"weight": FLOAT, "n": torch.int64},
}


def write(folder: Path, kind: str, rows: list[Any]) -> Path:
    """A file for each row."""
    folder.mkdir(exist_ok=True)
    texts = [json.dumps(row).encode() for row in rows]
    if kind == "mds":
        write_mds(folder, {"json": ("json", None)}, [[{"json": text}] for text in texts])
    for number, text in enumerate(texts):
        if kind == "tar":
            write_tar(folder / f"{number}.tar", [(f"{number}.json", text)])
        elif kind == "jsonl":
            (folder / f"{number}.jsonl").write_bytes(text)
    return folder


def types_in(batch: Any) -> Any:
    if isinstance(batch, dict):
        return {name: types_in(one) for name, one in batch.items()}
    return getattr(batch, "dtype", list)


@pytest.mark.parametrize("kind", ["jsonl", "tar", "mds"])
def test_json_in_any_format(kind: str, tmp_path: Path) -> None:
    dataset = dataset_of(write(tmp_path, kind, ROWS))
    batches = [one.get("json", one) for one in (*dataset.batches(1), dataset.batch([0, 1]))]
    assert list(map(types_in, batches)) == [TYPES] * 3
    assert batches[-1]["id"].tolist() == [7, 2**64 - 99]


def test_a_mix_has_the_types_that_hold_all_its_datasets(tmp_path: Path) -> None:
    folders = [write(tmp_path / str(at), "jsonl", [row]) for at, row in enumerate(ROWS)]
    assert types_in(Dataset(list(map(member_of, folders))).batch([0])) == TYPES


def test_a_transform_gets_floats_and_decides_on_what_it_returns(tmp_path: Path) -> None:
    dataset = dataset_of(write(tmp_path, "jsonl", ROWS))
    changed = dataset.with_transform(
        lambda one: {"same": one["score"], "score": int(one["score"]), "id": one["id"] % 10}
    )
    assert types_in(changed.batch([0])) == {"same": FLOAT, "score": torch.int64, "id": torch.int64}
    assert dataset.with_transform(lambda one: one["id"]).batch([0, 1]).tolist() == [7, 2**64 - 99]


def test_what_fits_no_type_stays_a_list(tmp_path: Path) -> None:
    rows = [{"n": -1, "huge": 2**70, "any": 1}, {"n": 2**63, "huge": 1, "any": "a"}]
    dataset = dataset_of(write(tmp_path, "jsonl", rows))
    assert dataset.batch([0, 1]) == {name: [row[name] for row in rows] for name in rows[0]}
    assert types_in(dataset.batch([0]))["any"] is list


def test_objects_with_ever_new_keys_do_not_fill_the_index(tmp_path: Path) -> None:
    rows = [{"counts": {f"{file} {at}": 1 for at in range(2 * MAX_SEEN_PARTS)}} for file in "ab"]
    [field] = dataset_of(write(tmp_path, "jsonl", rows)).fields
    assert len(field.detail.parts) == MAX_SEEN_PARTS


def test_a_version_without_details_has_the_same_digest_and_exact_batches(tmp_path: Path) -> None:
    member = member_of(write(tmp_path, "jsonl", ROWS))
    fields = tuple(Field(one.name, one.type) for one in member.index.summary.fields)
    index = replace(
        member.index, summary=msgspec.structs.replace(member.index.summary, fields=fields)
    )
    older = Dataset([replace(member, index=index)])
    assert older.digest == member.index.digest
    assert older.batch([0])["score"].dtype == FLOAT
    assert older.batch([0, 1])["id"].tolist() == [7, 2**64 - 99]
