"""Which files of a place are a dataset's, and which format they have."""

from __future__ import annotations

import gzip
import io
import sys
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from distroml.errors import InvalidDataset
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.formats.known import format_named
from distroml.runtime.datasets.indexing.planning import plan
from distroml.runtime.datasets.stores.interface import Listed
from distroml.runtime.datasets.stores.local import LocalStore
from tests.runtime.datasets.indexed import index_of, samples_of
from tests.runtime.datasets.samples import number_of, write_dataset
from tests.runtime.datasets.written import Files, numbered, read, refusal


def test_what_lies_beside_data_is_passed_over_and_that_is_said() -> None:
    beside = [
        "README.md",
        "LICENSE.txt",
        "_SUCCESS",
        "a.jsonl.crc",
        "dataset_info.json",
        "_temporary/0/b.jsonl",
        "make.py",
    ]
    found = read({"a.jsonl": numbered(0), **dict.fromkeys(beside, "no samples")})
    assert found.index.names == ["a.jsonl"]
    assert "Passed over, as no samples of jsonl: LICENSE.txt, README.md, _SUCCESS" in found.warnings
    assert "and 2 more" in found.warnings
    assert found.index.digest == read({"a.jsonl": numbered(0)}).index.digest


def test_patterns_choose_files() -> None:
    files: Files = {
        "x/a.jsonl": numbered(0),
        "x/old/b.jsonl": numbered(1),
        "y/c.jsonl": numbered(2),
    }
    assert read(files, include=("x/",), exclude=("old",)).column("n") == [0]
    assert read(files, include=("*.jsonl", "!b.*")).column("n") == [0, 2]
    assert "leave none of the files" in refusal(files, include=("*.csv",))
    assert refusal(files, exclude=("a\\",)).startswith("--exclude: ")


def test_several_formats_need_a_choice() -> None:
    files: Files = {"a.jsonl": numbered(0), "b.csv": "n\n1\n"}
    assert "several formats (csv: b.csv; jsonl: a.jsonl)" in refusal(files)
    found = read(files, format="csv")
    assert found.column("n") == [1]
    assert "a.jsonl" in found.warnings


def test_splits_are_not_mixed_unasked() -> None:
    files: Files = {"train.jsonl": numbered(0), "test.jsonl": numbered(1)}
    assert "several splits" in refusal(files)
    assert read(files, include=("train*",)).column("n") == [0]


@pytest.mark.parametrize("option", [{"delimiter": ";"}, {"header_line": 0}, {"dtype": "uint16"}])
def test_an_option_that_the_format_does_not_read_is_refused(option: dict[str, Any]) -> None:
    flag = next(iter(option)).replace("_", "-")
    assert f"read as jsonl, and that format has no --{flag}" in refusal(
        {"a.jsonl": numbered(0)}, **option
    )


def test_an_empty_file_has_no_samples_and_harms_none() -> None:
    found = read(
        {
            "a.jsonl": "",
            "b.jsonl": numbered(0),
            "c.jsonl": "\ufeff\r\n",
            "d.jsonl.gz": gzip.compress(b""),
        }
    )
    assert (found.column("n"), found.index.extent.files) == ([0], 4)
    assert found.warnings.count("has no samples") == 3
    assert found.index.place_of(0) == ("b.jsonl", 0)


@pytest.mark.parametrize(
    ("files", "why"),
    [
        ({}, "There are no files in"),
        ({"README.md": "a", "_SUCCESS": ""}, "only files that describe data"),
        ({"a.jsonl": "", "b.jsonl": "\n"}, "there are none in a.jsonl, b.jsonl"),
        ({"a.jsonl": "no\nno"}, "left out, first a.jsonl, line 1: it is not JSON"),
        ({"a.dat": "a"}, "Give --format"),
    ],
)
def test_a_dataset_without_samples_is_refused_with_the_reason(files: Files, why: str) -> None:
    assert why in refusal(files, on_error="skip")


def test_two_files_of_one_name_are_both_read() -> None:
    found = read(
        {
            "x/a.jsonl": numbered(0),
            "y/a.jsonl": numbered(1),
            "y/a.jsonl.gz": gzip.compress(numbered(2)),
        }
    )
    assert found.column("n") == [0, 1, 2]
    assert "same name beside it: y/a.jsonl.gz." in found.warnings


def test_a_key_of_a_bucket_that_is_no_plain_path_is_refused(tmp_path: Path) -> None:
    class Bucket(LocalStore):
        def list(self) -> Iterator[Listed]:
            return iter([Listed("a.jsonl", 1), Listed("x/", 0), Listed("x//b.jsonl", 1)])

    with pytest.raises(InvalidDataset, match=r"'x//b\.jsonl' .* is no plain path"):
        plan(Bucket(tmp_path), Parsing(format="jsonl"))
    planned = plan(Bucket(tmp_path), Parsing(format="jsonl", exclude=("b.*",)))
    assert (planned.files, planned.warnings) == ([Listed("a.jsonl", 1)], ())


# --- wrong extensions -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["b.txt", "b.csv", "b.parquet", "b.gz", "part-00001", "b.JSONL"])
def test_json_lines_are_known_by_their_contents(name: str) -> None:
    assert read({name: numbered(1, 2)}).column("n") == [1, 2]
    assert read({"a.jsonl": numbered(0), name: gzip.compress(numbered(1))}).column("n") == [0, 1]


@pytest.mark.parametrize("format", ["parquet", "webdataset"])
def test_binary_formats_are_known_by_their_contents(tmp_path: Path, format: str) -> None:
    for path in list(write_dataset(format, tmp_path, samples=8, files=2).iterdir()):
        path.rename(path.with_suffix(".csv"))
    index = index_of(tmp_path)
    assert list(map(number_of, samples_of(tmp_path, index))) == list(range(8))
    assert f"Read as {format}, whatever the name says" in index.summary.warnings[0]


def test_a_table_that_is_called_text_is_pointed_out() -> None:
    files: Files = {"a.txt": "a;b\n1;2\n3;4\n"}
    assert "give --format csv" in read(files).warnings
    assert not read(files, format="text").warnings
    assert read(files, format="csv").column("b") == [2, 4]


def test_a_named_format_counts_for_more_than_names_and_contents() -> None:
    assert read({"a.log": "one", "README.md": "no"}, format="text").column("text") == ["one"]
    assert read({"a.txt": numbered(0)}, format="text").column("text") == ['{"n": 0}']
    files: Files = {"a.csv": "n\n1", "b.dat": "n\n2"}
    assert read(files, format="csv", include=("*",)).column("n") == [1, 2]


def _zip(member: str) -> bytes:
    with zipfile.ZipFile(data := io.BytesIO(), "w") as archive:
        archive.writestr(member, "n\n1\n")
    return data.getvalue()


@pytest.mark.parametrize(
    ("data", "what"),
    [
        (b"version https://git-lfs.github.com/spec/v1\noid sha256:00\nsize 9\n", "git lfs pull"),
        (_zip("b.csv"), "zip archive"),
        (_zip("[Content_Types].xml"), "spreadsheet"),
        (b"<!DOCTYPE html>\n<title>404</title>", "HTML"),
        (b"PAR1\x15\x04", "of the format parquet"),
        (numbered(0, 3), "of the format jsonl"),
    ],
    ids=range(6),
)
def test_a_file_that_is_something_else_is_named(data: bytes, what: str) -> None:
    files: Files = {"a.csv": "n\n0\n", "b.csv": data}
    told = refusal(files)
    assert told.startswith("b.csv: ")
    assert what in told
    found = read(files, on_error="skip")
    assert (found.column("n"), found.left_out) == ([0], [("b.csv", 0)])


def test_a_missing_library_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    monkeypatch.delitem(sys.modules, "distroml.runtime.datasets.formats.parquet", raising=False)
    with pytest.raises(InvalidDataset, match=r"needs pyarrow.*pip install '\.\[data\]'"):
        format_named.__wrapped__("parquet")
