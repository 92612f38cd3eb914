"""What names of files and folders, and a dataset's card, say: partitions, splits, missing shards and what is no token."""

from __future__ import annotations

import gzip
import io
import tarfile
from typing import Any

import numpy as np
import pytest

from tests.runtime.datasets.indexed import types_of
from tests.runtime.datasets.written import Files, numbered, read, refusal


def _files(*names: str) -> Files:
    return {name: numbered(at) for at, name in enumerate(names)}


def _tar() -> bytes:
    with tarfile.open(fileobj=(data := io.BytesIO()), mode="w") as archive:
        archive.addfile(tarfile.TarInfo("a.txt"))
    return data.getvalue()


def _npy(count: int) -> bytes:
    np.save(data := io.BytesIO(), np.arange(count))
    return data.getvalue()


@pytest.mark.parametrize(
    ("name", "data"),
    [
        ("a.json", numbered(0)),
        ("a.jsonl.gz", gzip.compress(numbered(0))),
        ("a.csv", "n\nx\n"),
        ("a.txt", "x"),
        ("a.tar", _tar()),
    ],
    ids=range(5),
)
def test_folders_of_hive_are_fields_in_any_format(name: str, data: bytes | str) -> None:
    files = {f"zip=01/{name}": data, f"zip=__HIVE_DEFAULT_PARTITION__/{name}": data}
    found = read(files)
    assert (found.column("zip"), types_of(found.index)["zip"]) == ([1, None], "int64")
    assert "zip (int64)" in found.warnings
    assert read(files, partitions="strings").column("zip") == ["01", None]
    assert "zip" not in read(files, partitions="none").samples[0]


def test_folders_that_add_nothing_leave_the_digest_as_it_was() -> None:
    for files in (_files("n=7/a.jsonl"), _files("lr=1/a.jsonl", "b.jsonl")):
        assert read(files).index.digest == read(files, partitions="none").index.digest
    assert "different keys" in read(files).warnings
    assert "different keys" in refusal(files, partitions="typed")


def test_tokens_get_fields_of_folders_only_if_asked() -> None:
    files: Files = {"lang=en/a.npy": _npy(2)}
    assert "--partitions typed" in read(files, context=1).warnings
    assert read(files, context=1, partitions="typed").column("lang") == ["en"]


@pytest.mark.parametrize(
    "name",
    [
        "web_valid_indexmap_100ns_9sl_1234s_doc_idx.npy",
        "cache/GPTDataset_indices/0f-GPTDataset-train-shuffle_index.npy",
        "labels_mask_part_0000.npy",
        "masks/0.npy",
    ],
)
def test_what_lies_beside_tokens_is_no_tokens(name: str) -> None:
    files: Files = {"web.npy": _npy(4), name: _npy(2)}
    found = read(files, context=1)
    assert found.index.names == ["web.npy"]
    assert f"not read as tokens: {name}" in found.warnings
    assert len(read(files, context=1, include=("web.npy", name)).samples) == 3


def test_tokens_of_unlike_names_are_told() -> None:
    files: Files = {"web-0.npy": _npy(2), "web-1.npy": _npy(2)}
    assert not read(files, context=1).warnings
    assert (
        "as tokens: ends.npy, web-0.npy" in read({**files, "ends.npy": _npy(2)}, context=1).warnings
    )


@pytest.mark.parametrize(
    "data_files",
    ["[{split: fit, path: [a.jsonl]}, {split: rest, path: b*}]", "{fit: a.jsonl, rest: b*}"],
)
def test_the_splits_of_a_card_are_not_mixed_unasked(data_files: str) -> None:
    card = f"---\nconfigs:\n- data_dir: in\n  data_files: {data_files}\n---\n"
    files = {**_files("in/a.jsonl", "in/b.jsonl"), "README.md": card}
    told = refusal(files)
    assert "several splits (fit, rest)" in told
    assert "--include 'in/a.jsonl'" in told
    assert read(files, include=("in/a.jsonl",)).column("n") == [0]
    assert read(files, include=("in/a.jsonl", "b.jsonl")).column("n") == [0, 1]


@pytest.mark.parametrize(
    ("configs", "told"),
    [
        ("[{config_name: x, data_files: a*}, {config_name: y, data_files: b*}]", "(x, y)"),
        ("[{data_files: a*}]", "in no split of README.md: b.jsonl"),
        ("[{", "cannot be read"),
    ],
)
def test_what_else_a_card_keeps_apart_is_told(configs: str, told: str) -> None:
    files = {**_files("a.jsonl", "b.jsonl"), "README.md": f"---\nconfigs: {configs}\n---\n"}
    assert told in read(files).warnings


@pytest.mark.parametrize("splits", [("train", "holdout"), ("data/fit", "data/rest")])
def test_the_splits_in_names_of_shards_are_not_mixed_unasked(splits: tuple[str, str]) -> None:
    files = _files(*(f"{split}-00000-of-00001.jsonl" for split in splits))
    assert f"--include '{splits[0]}-*'" in refusal(files)
    assert not read(files, include=tuple(f"{split}-*" for split in splits)).warnings


@pytest.mark.parametrize(
    ("names", "told"),
    [
        (["books-00000-of-00001", "wiki-00000-of-00001"], "may be different splits"),
        (["train/a", "holdout/a"], "holdout/a.jsonl is read with it"),
        (["a-00000-of-00003-0f3a", "a-00002-of-00003-77b1"], "2 of 3 shards (missing: 00001)"),
        (["a_2_of_3", "a_3_of_3"], "(missing: 1)"),
        (["a-0-of-999999999"], "(missing: 1, 2, 3, ...)"),
        (["a-0-of-1", "a-0-of-2", "a-1-of-2"], "two writings"),
        (["a-0-of-1-0f3a", "a-0-of-1-77b1"], "there twice"),
        (["a-000", "a-001", "a-003"], "have gaps (missing: 002)"),
        (["a", "_temporary/0/b"], "has not finished"),
    ],
)
def test_what_names_show_is_told(names: list[str], told: str) -> None:
    assert told in read(_files(*(f"{name}.jsonl" for name in names))).warnings


@pytest.mark.parametrize(
    ("names", "options"),
    [
        (["a-1-of-2", "a-2-of-2"], {}),
        (["a-0-of-2", "a-1-of-2"], {"exclude": ("a-0-*",)}),
        (["a-0-of-2"], {"missing_shards": "ignore"}),
        (["at-0100", "at-0200"], {}),
    ],
)
def test_shards_that_are_not_missed(names: list[str], options: dict[str, Any]) -> None:
    assert not read(_files(*(f"{name}.jsonl" for name in names)), **options).warnings


def test_missing_shards_are_refused_if_asked() -> None:
    assert "1 of 2 shards" in refusal(_files("a-0-of-2.jsonl"), missing_shards="refuse")
