"""metadata.csv and the like beside images and audio."""

from __future__ import annotations

import gzip
import io
import json
import unicodedata
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from distroml.errors import DatasetChanged
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.indexing.metadata import metadata_files
from distroml.runtime.datasets.indexing.planning import plan
from distroml.runtime.datasets.stores.local import LocalStore
from tests.runtime.datasets.indexed import index_of, samples_of, types_of
from tests.runtime.datasets.previews.test_previews import preview
from tests.runtime.datasets.samples import audio_bytes, image_bytes
from tests.runtime.datasets.tasks.test_indexing import verified
from tests.runtime.datasets.written import Files, read, refusal, write

ROWS = [
    {"file_name": "b/1.png", "text": 'a "cat",\nasleep', "score": 1, "id": 2**60 + 1},
    {"file_name": "0.png", "text": "café", "score": 0.5, "id": 2},
]


def images(*names: str) -> dict[str, bytes]:
    """The pixels of each are its place."""
    return {name: image_bytes(np.full((1, 1), at, np.uint8)) for at, name in enumerate(names)}


def lines(*rows: dict[str, Any]) -> bytes:
    return "".join(f"{json.dumps(row)}\n" for row in rows).encode()


def captions(*names: str) -> bytes:
    return lines(*({"file_name": name, "text": f"t{at}"} for at, name in enumerate(names)))


def parquet(*rows: dict[str, Any]) -> bytes:
    pq.write_table(pa.Table.from_pylist(list(rows)), buffer := io.BytesIO(), row_group_size=1)
    return buffer.getvalue()


def pairs(samples: list[dict[str, Any]]) -> list[tuple[int, str]]:
    return [(int(one["image"][0, 0, 0]), one["text"]) for one in samples]


def told(files: Files, **parsing: Any) -> str:
    return " ".join(read(files, **parsing).index.summary.warnings)


EXCEL = f'file_name;text;score;id\r\nb\\1.png;"a ""cat"",\nasleep";1;{2**60 + 1}\r\n./0.png;café;0,5;2\r\n;;;\r\n'


@pytest.mark.parametrize(
    ("name", "data"),
    [
        ("metadata.jsonl", lines(*ROWS)),
        ("metadata.jsonl.gz", gzip.compress(lines(*ROWS))),
        ("metadata.parquet", parquet(*ROWS)),
        *(("metadata.csv", EXCEL.encode(one)) for one in ("utf-8-sig", "utf-16", "cp1252")),
    ],
    ids=lambda value: str(len(value)),
)
def test_columns_become_typed_fields(name: str, data: bytes) -> None:
    found = read(images("0.png", "b/1.png") | {name: data})
    assert types_of(found.index) == {
        "image": "image",
        "text": "string",
        "score": "float64",
        "id": "int64",
    }
    assert pairs(found.samples) == [(0, "café"), (1, ROWS[0]["text"])]
    assert repr([(one["score"], one["id"]) for one in found.samples]) == repr(
        [(0.5, 2), (1.0, 2**60 + 1)]
    )
    assert (
        f"Read as metadata: {name}, with the fields text, score, id"
        in found.index.summary.warnings[0]
    )


def test_nested_values_are_each_reader_s_own() -> None:
    row = {"file_name": "0.png", "objects": {"box": [[1.0, 2.0]], "name": ["a"]}}
    [sample] = read(images("0.png") | {"metadata.parquet": parquet(row)}).samples
    sample["objects"]["box"][0, 0] += 1
    assert (sample["objects"]["box"].tolist(), sample["objects"]["name"]) == ([[2, 2]], ["a"])


def test_metadata_may_be_per_split_or_shared() -> None:
    files = images("test/0.png", "train/0.png")
    own = files | {
        "train/metadata.jsonl": captions("0.png"),
        "test/metadata.csv": b"file_name\n0.png",
    }
    assert "several splits" in refusal(own)
    assert pairs(read(own, include=("train/*.png",)).samples) == [(1, "t0")]
    assert "Keep one format" in refusal(own, include=("train/", "test/"))
    shared = files | {"metadata.jsonl": captions(*files)}
    assert pairs(read(shared, include=("train/",)).samples) == [(1, "t1")]


def test_a_file_is_a_sample_for_each_of_its_rows(tmp_path: Path) -> None:
    files = images("0.png", "1.png", "2.png") | {
        "metadata.jsonl": captions("2.png", "0.png", "2.png")
    }
    assert pairs(read(files).samples) == [(0, "t1"), (2, "t0"), (2, "t2")]
    assert "no row of metadata names them: 1 file (1.png)" in told(files)
    assert "a sample for each: 1 file, first 2.png" in told(files)
    [shown] = preview(write(tmp_path, files), at=2).samples
    assert (shown.file, shown.number, shown.values["text"].text) == ("2.png", 1, "t2")


@pytest.mark.parametrize(
    ("name", "said"),
    [
        ("gone.png", "'gone.png' is not there"),
        ("1", "perhaps 'a/1.png' was meant"),
        ("C:\\data\\1.png", "outside of the dataset"),
        ("../0.png", "outside of the dataset"),
        (None, "it has no file_name"),
        (7, "not the path of a file"),
    ],
)
def test_a_row_without_a_file_is_broken(name: Any, said: str) -> None:
    files = images("0.png", "a/1.png") | {"metadata.jsonl": captions("0.png", name)}
    assert said in refusal(files).partition("metadata.jsonl, row 2: ")[2]
    found = read(files, on_error="skip")
    assert (pairs(found.samples), found.index.summary.skipped) == ([(0, "t0")], 1)


def test_a_broken_image_shifts_no_caption() -> None:
    files = images("0.png", "1.png", "2.png")
    files |= {"metadata.jsonl": captions(*files), "1.png": b"broken"}
    assert pairs(read(files, on_error="skip").samples) == [(0, "t0"), (2, "t2")]


def test_names_as_macos_stores_them() -> None:
    files = images(unicodedata.normalize("NFD", "é.png")) | {"metadata.jsonl": captions("é.png")}
    assert pairs(read(files).samples) == [(0, "t0")]


def test_folders_are_classes_unless_a_column_has_the_labels() -> None:
    files = images("cat/0.png", "dog/0.png")
    found = read(files | {"metadata.jsonl": captions(*files)})
    assert [(one["label"], one["text"]) for one in found.samples] == [(0, "t0"), (1, "t1")]
    files["metadata.csv"] = b"file_name,label\ncat/0.png,7\ndog/0.png,3"
    found = read(files)
    assert ([one["label"] for one in found.samples], found.index.summary.settings["classes"]) == (
        [7, 3],
        [],
    )
    assert "not taken for classes" in told(files)


def test_audio_keeps_its_own_fields() -> None:
    table = b"audio_file_name,sampling_rate,clean_file_name\na.wav,1,b.wav"
    files = {"a.wav": audio_bytes(np.zeros(4)), "metadata.csv": table}
    [sample] = read(files, audio="bytes").samples
    assert sample == {
        "audio": files["a.wav"],
        "sampling_rate": 16_000,
        "metadata_sampling_rate": 1,
        "clean_file_name": "b.wav",
    }
    assert "Those in clean_file_name are not read" in told(files)


def test_unused_metadata_does_not_change_the_digest() -> None:
    files = images("a/0.png", "b/0.png")
    alone = read(files).index.digest
    described = files | {"metadata.jsonl": captions(*files)}
    assert (
        read(described, exclude=("metadata.jsonl",)).index.digest
        == alone
        != read(described).index.digest
    )
    other = files | {"metadata.csv": b'id,kind\n1,"broken'}
    assert read(other).index.digest == alone
    assert "Not read as metadata" in told(other)


def test_options_of_csv_are_for_the_metadata() -> None:
    files = images("0.png") | {"metadata.csv": "file_name,text\n0.png,кот".encode("cp1251")}
    assert pairs(read(files, encoding="cp1251").samples) == [(0, "кот")]
    assert "has no --encoding" in refusal(images("0.png"), encoding="cp1251")


def test_metadata_that_cannot_be_used(monkeypatch: Any) -> None:
    files = images("0.png")
    cut = files | {"metadata.parquet": parquet(*ROWS)[:-9]}
    assert refusal(cut, on_error="skip").startswith("metadata.parquet: it is cut off")
    pointer = files | {"metadata.csv": b"version https://git-lfs.github.com/spec/v1\n"}
    assert "git lfs pull" in refusal(pointer)
    files["metadata.jsonl"] = captions("1.png")
    assert "No row of metadata.jsonl names one" in refusal(files, on_error="skip")
    monkeypatch.setattr(metadata_files, "MAX_BYTES", 9)
    assert "more than 9 bytes" in refusal(files)


def test_metadata_belongs_to_the_version_and_not_to_scans(tmp_path: Path) -> None:
    data = write(
        tmp_path / "data", images("0.png", "1.png") | {"metadata.jsonl": captions("0.png")}
    )
    index, before = index_of(data), plan(LocalStore(data), Parsing())
    with pytest.raises(DatasetChanged, match=r"Replaced: metadata\.jsonl"):
        verified(data, [tmp_path / "a"], lambda: write(data, {"metadata.jsonl": captions("1.png")}))
    after = plan(LocalStore(data), Parsing())
    assert (after.settings, pairs(samples_of(data, index))) == (before.settings, [(0, "t0")])
    with pytest.raises(DatasetChanged, match=r"Missing: metadata\.jsonl"):
        verified(data, [tmp_path / "b"], (data / "metadata.jsonl").unlink)
