"""Paragraphs and documents of text files."""

from __future__ import annotations

import gzip
import random
from pathlib import Path
from typing import Any

import pytest

from distroml.runtime.datasets.formats import text
from tests.runtime.datasets.written import Files, read, refusal


def texts(files: Files, **parsing: Any) -> list[str]:
    return [sample["text"] for sample in read(files, **parsing).samples]


def generated(seed: int) -> str:
    pieces = ["word", "é", " ", "\n", "\n", "\n\n", "\r\n", "\r", "\f", "\u2028", "long " * 70]
    return "first" + "".join(random.Random(seed).choices(pieces, k=200))


@pytest.mark.integration
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32-be"])
def test_documents_and_paragraphs_match_pythons_read_and_split(
    encoding: str, tmp_path: Path
) -> None:
    files, documents = {}, []
    for seed in range(10):
        data = generated(seed).encode(encoding)
        files[f"{seed}.txt"] = gzip.compress(data) if seed % 2 else data
        (tmp_path / "one").write_bytes(data)
        documents.append((tmp_path / "one").read_text(encoding))
    paragraphs = [one for whole in documents for one in whole.split("\n\n") if one.strip(" \n\f")]
    assert texts(files, sample_by="document", chunk_bytes=256) == documents
    assert texts(files, sample_by="paragraph", chunk_bytes=256) == paragraphs


def test_a_large_file_has_many_chunks_and_latin_1_is_found() -> None:
    found = read(
        {"a.txt": "café\nau lait\n\n".encode("latin-1") * 99},
        sample_by="paragraph",
        chunk_bytes=256,
    )
    assert found.samples == [{"text": "café\nau lait"}] * 99
    assert found.index.extent.chunks > 4


def test_a_broken_line_takes_its_passage_with_it() -> None:
    files: Files = {
        "a.txt": b"one\n\ntwo\nbro\0ken\nthree\n\n\nfour",
        "b.txt": b"five",
        "c.txt": b" \n",
    }
    assert "a.txt, line 4: it has zero bytes" in refusal(files, sample_by="paragraph")
    assert texts(files, sample_by="paragraph", on_error="skip") == ["one", "\nfour", "five"]
    assert texts(files, sample_by="document", on_error="skip") == ["five"]


def test_a_passage_has_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(text, "MAX_PASSAGE_BYTES", 1000)
    said = refusal({"a.txt": b"a\n\n" + b"b\n" * 600}, sample_by="paragraph", chunk_bytes=256)
    assert "the paragraph from line 3 on has more than 1,000 bytes" in said


def test_other_text_is_read_when_it_is_asked_for() -> None:
    files: Files = {"README.md": b"r", "a.md": b"a", "b.txt": b"b", "c.py": b"c"}
    assert texts(files) == ["b"]
    assert texts(files, sample_by="document") == ["a", "b"]
    assert texts(files, sample_by="document", include=("*.py",)) == ["c"]
    assert "has no --sample-by" in refusal({"a.jsonl": b'{"a": 1}'}, sample_by="document")


def test_many_small_files_get_a_hint_and_keep_their_digest() -> None:
    files: Files = {f"{number}.txt": b"a\nb" for number in range(20)}
    unsaid, said = read(files).index, read(files, sample_by="line").index
    assert "--sample-by document" in unsaid.summary.warnings[0]
    assert (said.summary.warnings, said.digest) == ((), unsaid.digest)


def test_only_folders_are_splits_of_many_documents() -> None:
    files: Files = {f"{name}.md": b"a" for name in ("training", "testing", *range(20))}
    assert len(texts(files, sample_by="document")) == 22
    split = {f"{folder}/{name}": b"a" for name in files for folder in ("train", "test")}
    assert "several splits" in refusal(split, sample_by="document")
    assert "several splits" in refusal({"train.txt": b"a", "test.txt": b"b"}, sample_by="document")
