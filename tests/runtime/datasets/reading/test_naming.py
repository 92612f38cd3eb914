"""A sample is named by its line where that is certain, and else by its number in the file."""

from __future__ import annotations

import gzip
from pathlib import Path

import pytest

import distroml
from distroml.runtime.datasets.reading.dataset import Dataset
from distroml.runtime.datasets.reading.naming import name_sample

LINES = '{"a": 1}\r\n\r\n{"a": 2}\r\n'
FILES = {
    "blank.jsonl": (LINES.encode(), "line 3"),
    "wide.jsonl": (LINES.encode("utf-16"), "line 3"),
    "chunks.jsonl": (b'{"a": "%s"}\n\n' % (b"x" * 700_000) * 2, "line 3"),
    "header.csv": (b"a,b\n1,x\n2,y\n", "line 3"),
    "quoted.csv": (b'a,b\n1,"x\nx"\n2,y\n', "sample 1"),
    "array.json": (b'[\n{"a": 1}, {"a": 2}]', "sample 1"),
    "packed.jsonl.gz": (gzip.compress(LINES.encode()), "sample 1"),
}


@pytest.mark.parametrize("name", FILES)
def test_a_sample_of_a_mix_is_named_within_its_own_dataset(tmp_path: Path, name: str) -> None:
    content, where = FILES[name]
    (tmp_path / name).write_bytes(content)
    (member,) = distroml.dataset(str(tmp_path / name)).members
    assert (
        name_sample(Dataset([member, member]), 3) == f"Sample #1 of {member.name} ({name}, {where})"
    )
