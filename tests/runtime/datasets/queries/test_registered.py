"""Datasets that are registered with columns, casts and a filter."""

from __future__ import annotations

import gzip
import json
from datetime import UTC, date, datetime
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import zstandard

import distroml
from distroml.errors import InvalidDataset
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.formats import pictures
from distroml.runtime.datasets.index import encode
from distroml.runtime.datasets.indexing import misspelt_fields, scanning
from distroml.runtime.datasets.indexing.merging import merge
from distroml.runtime.datasets.indexing.parts import decode_part, encode_part
from distroml.runtime.datasets.indexing.planning import plan
from distroml.runtime.datasets.previews.decoder import preview_of
from distroml.runtime.datasets.previews.documents import Wanted
from distroml.runtime.datasets.previews.picking import pick
from distroml.runtime.datasets.reading.dataset import Dataset
from distroml.runtime.datasets.stores.direct import DirectSupply
from distroml.runtime.datasets.stores.local import LocalStore
from distroml.runtime.datasets.tasks.packing import fits_lines
from tests.runtime.datasets.indexed import dataset_of, index_of, member_of, samples_of, types_of
from tests.runtime.datasets.samples import (
    FORMATS,
    image_bytes,
    write_dataset,
    write_mds,
    write_tar,
)

OF_TABLES = ("number", "label", "len(text) > 20 and number >= 24")
CHOICES = {
    "text": ("text", None, "len(text) > 20 and text >= 'sample 3'"),
    "webdataset": ("__key__", "cls", "len(txt) > 20 and __key__ >= '00000024'"),
    "tokens": ("tokens", "tokens", "40 in tokens or 7 in tokens or 9 in tokens"),
    "images": ("image", None, "label in ['part-00001', 'part-00003']"),
    "audio": ("audio", "label", "label in [1, 3] and sampling_rate == 16_000"),
    "npy": ("array", None, "40 in array or 7 in array or 9 in array"),
}
"""By format: a column, one of numbers, and a filter."""


def is_kept(format: str, sample: dict[str, Any]) -> bool:
    if format in ("tokens", "npy"):
        return bool({40, 7, 9} & set(sample[CHOICES[format][0]].tolist()))
    if format in ("images", "audio"):
        return sample["label"] in (1, 3)
    text = sample.get("text") or sample["txt"]
    return len(text) > 20 and (
        text >= "sample 3" if format == "text" else int(text.split()[1]) >= 24
    )


def write_lines(path: Path, *samples: Any) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(f"{json.dumps(one)}\n" for one in samples))


def plain(samples: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return [{name: np.asarray(one).tolist() for name, one in sample.items()} for sample in samples]


@pytest.mark.integration
@pytest.mark.parametrize("is_packed", [False, True], ids=["plain", "gzip"])
@pytest.mark.parametrize("format", FORMATS)
def test_every_format(format: str, is_packed: bool, tmp_path: Path) -> None:
    write_dataset(format, tmp_path)
    if is_packed:
        for path in [one for one in tmp_path.rglob("*.*") if one.suffix != ".json"]:
            path.write_bytes(gzip.compress(path.read_bytes()))
    column, numbers, filter = CHOICES.get(format, OF_TABLES)
    columns = tuple(dict.fromkeys([numbers or column, column]))
    casts = {numbers: "int16"} if numbers else None
    parsing = Parsing(columns=columns, casts=casts, filter=filter, chunk_bytes=256)
    options = msgspec.structs.asdict(parsing)
    kept = [one for one in samples_of(tmp_path) if is_kept(format, one)]

    index = index_of(tmp_path, **options)
    samples = samples_of(tmp_path, index)
    assert plain(samples) == plain([{name: one[name] for name in columns} for one in kept])
    assert tuple(types_of(index)) == tuple(samples[0]) == columns
    assert 0 < len(kept) < 64
    assert (index.summary.skipped, index.summary.warnings) == (
        0,
        (f"The filter keeps {len(kept)} of 64 samples.",),
    )
    if numbers:
        assert np.asarray(dataset_of(tmp_path, **options).batch([0, 1])[numbers]).dtype == np.int16

    store = LocalStore(tmp_path)
    planned = plan(store, parsing)
    parts = [encode_part(scanning.scan(store, planned, [one], parsing)) for one in planned.files]
    assert encode(merge(planned, map(decode_part, reversed(parts)))) == encode(index)

    picked = pick(index, Wanted(which="longest", count=3))
    preview = preview_of("it", picked, list(map(DirectSupply(store).fetch, picked.spans)))
    assert [tuple(one.values) for one in preview.samples] == [columns] * 3


@pytest.mark.parametrize("format", ["jsonl", "parquet"])
def test_the_longest_and_the_places_are_of_kept_samples(format: str, tmp_path: Path) -> None:
    rows = [{"text": "x" * (size * 37 % 100 + 1)} for size in range(100)]
    for name, some in (("a", [{"text": "y" * 200}]), ("b", rows)):
        if format == "jsonl":
            write_lines(tmp_path / f"{name}.jsonl", *some)
        else:
            pq.write_table(pa.Table.from_pylist(some), tmp_path / f"{name}.parquet", 7)
    index = index_of(tmp_path, filter="len(text) <= 50", chunk_bytes=256)
    samples = samples_of(tmp_path, index)
    assert [len(samples[at]["text"]) for at in index.summary.longest] == list(range(50, 30, -1))
    assert index.samples_by_file().tolist() == [0, 50]
    assert index.place_of(49) == (f"b.{format}", 49)


def test_each_option_makes_another_digest_and_an_index_that_older_readers_refuse(
    tmp_path: Path,
) -> None:
    write_dataset("jsonl", tmp_path)
    choices = [
        {},
        {"columns": ("number", "x", "label", "text")},
        {"casts": {"number": "int64"}},
        {"filter": "number >= 0"},
    ]
    indexes = [index_of(tmp_path, **options) for options in choices]
    assert len({one.digest for one in indexes}) == 4
    formats = [
        msgspec.msgpack.decode(zstandard.decompress(encode(one)))["format"] for one in indexes
    ]
    assert formats[0] < formats[1] == formats[2] == formats[3]
    assert [fits_lines(one.summary) for one in indexes] == [True, True, False, True]


def test_the_index_does_not_list_samples(tmp_path: Path) -> None:
    numbers = np.random.default_rng(0).integers(0, 2, 40_000)
    pq.write_table(pa.table({"n": numbers}), tmp_path / "a.parquet")
    assert len(encode(index_of(tmp_path, filter="n == 1"))) < 1000


def test_a_large_file_is_read_twice_to_the_same_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_dataset("parquet", tmp_path, files=1)
    options = {"filter": "label == 1", "chunk_bytes": 256}
    digest = index_of(tmp_path, **options).digest
    monkeypatch.setattr(scanning, "_IN_MEMORY_BYTES", 1)
    assert index_of(tmp_path, **options).digest == digest


# --- names -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("format", ["jsonl", "csv", "parquet", "arrow", "mds", "text"])
@pytest.mark.parametrize(
    ("options", "option"),
    [
        ({"columns": ("texd",)}, "--columns"),
        ({"casts": {"texd": "string"}}, "--cast"),
        ({"filter": "texd == 'a'"}, "--filter"),
        ({"filter": "texd is null", "on_error": "skip"}, "--filter"),
    ],
)
def test_an_unknown_name(format: str, options: dict[str, Any], option: str, tmp_path: Path) -> None:
    write_dataset(format, tmp_path, samples=8, files=2)
    where = "the dataset" if format == "jsonl" else r"\S*00000\S*"
    with pytest.raises(
        InvalidDataset, match=f"{option} names 'texd', and {where} has no.*perhaps text was"
    ):
        index_of(tmp_path, **options)


@pytest.mark.parametrize(("format", "name"), [("jsonl", "labell"), ("webdataset", "txts")])
def test_a_misspelt_name_is_told_before_the_scan(
    format: str, name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(misspelt_fields, "LEAST_BYTES", 0)
    store = LocalStore(write_dataset(format, tmp_path))
    with pytest.raises(InvalidDataset, match=f"perhaps {name[:-1]} was.*--cast {name}=any"):
        plan(store, Parsing(columns=(name,)))
    plan(store, Parsing(columns=(name,), casts={name: "any"}))
    plan(store, Parsing(columns=(name[:-1], "rare")))


@pytest.mark.parametrize(
    ("options", "told"),
    [
        ({"columns": ("n", "n")}, "twice"),
        ({"casts": {"n": "double"}}, "perhaps float64"),
        ({"columns": ("n",), "casts": {"meta.lang": "string"}}, "neither in --columns nor"),
        ({"casts": {"meta": "string"}}, "has members"),
        ({"columns": ("turns.rol",)}, "perhaps turns.role"),
        ({"filter": "n > 1"}, "keeps none of 1 sample"),
        ({"filter": "n > '0'", "on_error": "skip"}, "a.jsonl, line 1: the filter cannot compare"),
    ],
)
def test_options_that_do_not_fit(options: dict[str, Any], told: str, tmp_path: Path) -> None:
    write_lines(tmp_path / "a.jsonl", {"n": 1, "meta": {"lang": "en"}, "turns": [{"role": "user"}]})
    with pytest.raises(InvalidDataset, match=told):
        index_of(tmp_path, **options)


def test_fields_that_only_some_samples_have(tmp_path: Path) -> None:
    write_lines(tmp_path / "a.jsonl", {"id": 0, "a": 1}, {"id": 1})
    write_lines(tmp_path / "b.jsonl", {"id": 2, "b": 2})
    write_lines(tmp_path / "c.jsonl", {"id": 3, "a": 3, "deleted": True})
    assert samples_of(tmp_path, columns=("b", "a"), filter="deleted is null") == [
        {"b": None, "a": 1},
        {"b": None, "a": None},
        {"b": 2, "a": None},
    ]
    (told,) = index_of(tmp_path, columns=("a",)).summary.warnings
    assert told.startswith("b.jsonl has none of the chosen columns")


@pytest.mark.parametrize("format", ["jsonl", "parquet"])
def test_nested_fields(format: str, tmp_path: Path) -> None:
    rows = [
        {"meta": {"n": n, "lang": lang}, "turns": [{"role": "user", "score": "0.5"}], "x": [[n]]}
        for n, lang in enumerate(["en", "de", "en"])
    ]
    if format == "jsonl":
        write_lines(tmp_path / "a.jsonl", *rows)
    else:
        pq.write_table(pa.Table.from_pylist(rows), tmp_path / "a.parquet")
    casts = {"meta.n": "uint8", "turns.score": "float64", "x": "float16"}
    whole = dataset_of(tmp_path, casts=casts, filter="meta.lang == 'en'")
    assert whole[1]["turns"] == [{"role": "user", "score": 0.5}]
    assert np.asarray(whole.batch([0, 1])["meta"]["n"]).dtype == np.uint8
    where = "the dataset" if format == "jsonl" else "a.parquet"
    with pytest.raises(InvalidDataset, match=f"{where} has no such field .perhaps meta.lang "):
        index_of(tmp_path, filter="meta.lnag == 'en'")
    parts = dataset_of(tmp_path, columns=tuple(casts), casts=casts, filter="meta.lang == 'en'")
    batch = {name: np.asarray(one) for name, one in parts.batch([0, 1]).items()}
    assert {name: one.dtype.name for name, one in batch.items()} == casts
    assert plain([batch]) == [{"meta.n": [0, 2], "turns.score": [[0.5]] * 2, "x": [[[0]], [[2]]]}]


def test_members_that_only_some_files_have(tmp_path: Path) -> None:
    options = {"columns": ("m.k",), "casts": {"m.k": "int8"}}
    shards = [[{"m": value}] for value in (b'{"k": 1}', b"{}")]
    write_mds(tmp_path / "mds", {"m": ("json", None)}, shards)
    (tmp_path / "maps").mkdir()
    maps = pa.array([[("k", 1)]], pa.map_(pa.string(), pa.int64()))
    for name, column in (("a", maps), ("b", pa.nulls(1))):
        pq.write_table(pa.table({"m": column}), tmp_path / "maps" / f"{name}.parquet")
    for folder in tmp_path.iterdir():
        assert types_of(index_of(folder, **options)) == {"m.k": "int8"}
        assert samples_of(folder, columns=("m.k",)) == [{"m.k": 1}, {"m.k": None}]


@pytest.mark.parametrize("format", ["jsonl", "csv", "parquet", "arrow"])
def test_fields_of_folders(format: str, tmp_path: Path) -> None:
    for first, folder in enumerate(["zip=007/year=2023", "zip=008/year=2024"]):
        write_dataset(format, tmp_path / folder, samples=2, files=1, first=2 * first)
    options = {"casts": {"zip": "string"}, "filter": "year > 2023"}
    assert samples_of(tmp_path, columns=("zip",), **options) == [{"zip": "008"}] * 2
    assert samples_of(tmp_path, columns=("number",), filter="year == 2023 and number > 0") == [
        {"number": 1}
    ]


# --- files that fit only so ------------------------------------------------------------------------------------


@pytest.mark.frameworks
@pytest.mark.parametrize("format", ["csv", "parquet"])
def test_files_may_differ_in_what_is_not_chosen_or_is_cast(format: str, tmp_path: Path) -> None:
    filling = np.random.default_rng(0).bytes(300_000).hex()  # so that footers are compared first
    tables = [{"id": [7], "old": [1]}, {"id": ["007"], "new": ["x"]}, {"id": [None], "new": [1.5]}]
    for number, columns in enumerate(tables):
        table = pa.table(
            {
                **{name: one * 6 for name, one in columns.items()},
                "text": [filling[at::6] for at in range(6)],
            }
        )
        path = tmp_path / f"{number}.{format}"
        pq.write_table(
            table, path, write_statistics=False
        ) if format == "parquet" else table.to_pandas().to_csv(path, index=False)
    with pytest.raises(InvalidDataset, match=r"different fields|other columns"):
        index_of(tmp_path)
    for target, ids in (
        ("int32", [7, 7, None]),
        ("string", ["7", "007", None if format == "parquet" else ""]),
    ):
        index = index_of(tmp_path, columns=("id",), casts={"id": target})
        assert types_of(index) == {"id": target}
        assert [one["id"] for one in samples_of(tmp_path, index)[::6]] == ids


@pytest.mark.parametrize("format", ["parquet", "webdataset", "mds"])
def test_what_is_not_chosen_is_not_decoded(
    format: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if format == "parquet":
        told = {"huggingface": json.dumps({"info": {"features": {"png": {"_type": "Image"}}}})}
        table = pa.table({"png": [{"bytes": b"none"}], "txt": ["a"]}, metadata=told)
        pq.write_table(table, tmp_path / "a.parquet")
    elif format == "webdataset":
        write_tar(tmp_path / "a.tar", [("0.png", b"none"), ("0.txt", b"a")])
    else:
        columns = {"png": ("png", None), "odd": ("unheard", None), "txt": ("str", None)}
        write_mds(tmp_path, columns, [[{"png": b"none", "odd": b"?", "txt": b"a"}]])
    with pytest.raises(InvalidDataset):
        index_of(tmp_path)
    monkeypatch.delattr(pictures, "_decoded")
    assert samples_of(tmp_path, columns=("txt",)) == [{"txt": "a"}]


def test_a_filter_sees_an_image_as_its_file(tmp_path: Path) -> None:
    small, large = (image_bytes(np.zeros((side, side, 3), np.uint8), "BMP") for side in (1, 20))
    write_tar(tmp_path / "a.tar", [("0.bmp", small), ("1.txt", b"a"), ("2.bmp", large)])
    (sample,) = samples_of(tmp_path, filter="len(bmp) > 1000")
    assert sample["bmp"].shape == (20, 20, 3)


def test_rows_of_metadata(tmp_path: Path) -> None:
    for name in ("cat/0.png", "dog/1.png"):
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).write_bytes(image_bytes(np.zeros((1, 1), np.uint8)))
    (tmp_path / "dog/2.png").write_bytes(b"never read")
    rows = ["cat/0.png,a,1", "dog/1.png,b,0", "dog/1.png,c,300", "dog/1.png,d,4", "dog/2.png,e,0"]
    (tmp_path / "metadata.csv").write_text("\n".join(["file_name,text,n", *rows]))
    options = {"casts": {"n": "uint8"}, "filter": "text != 'b' and text != 'e' and label == 'dog'"}
    with pytest.raises(InvalidDataset, match=r"dog/1.png, row 2: in its metadata, 'n' has '300'"):
        index_of(tmp_path, **options)
    index = index_of(tmp_path, columns=("n", "text"), on_error="skip", **options)
    assert samples_of(tmp_path, index) == [{"n": 4, "text": "d"}]
    assert (types_of(index), index.summary.skipped) == ({"n": "uint8", "text": "string"}, 1)
    assert index.summary.warnings[0] == "The filter keeps 1 of 4 rows of metadata."
    for filter, told in [
        ("txet == 'a'", "perhaps text was"),
        ("len(image) > 1", "cannot name 'image'"),
    ]:
        with pytest.raises(InvalidDataset, match=told):
            index_of(tmp_path, filter=filter)


@pytest.mark.parametrize(
    ("suffix", "options"),
    [
        ("csv", {"casts": {"price": "string"}}),
        ("csv", {"casts": {"count": "int8"}, "on_error": "skip"}),
        ("csv", {"filter": "note is null"}),
        ("csv", {"filter": "note != 'x'"}),
        ("jsonl", {"casts": {"price": "string"}}),
    ],
)
def test_metadata_are_cast_and_filtered_as_the_same_table_alone(
    suffix: str, options: dict[str, Any], tmp_path: Path
) -> None:
    rows = ["0.png,1.50,1,x", "1.png,2,NA,", "2.png,1e3,many,y"]
    if suffix == "csv":
        (tmp_path / "metadata.csv").write_text("\n".join(["file_name,price,count,note", *rows]))
    else:
        prices = ({"file_name": f"{at}.png", "price": one} for at, one in enumerate([1, 2.5]))
        write_lines(tmp_path / "metadata.jsonl", *prices)
    alone = samples_of(tmp_path, **options)
    for at in range(len(rows)):
        (tmp_path / f"{at}.png").write_bytes(image_bytes(np.full((1, 1), at, np.uint8)))
    beside = samples_of(tmp_path, **options)
    assert [{"file_name": f"{one.pop('image')[0, 0, 0]}.png"} | one for one in beside] == alone


def test_a_column_of_metadata_is_cast_by_the_name_of_its_field(tmp_path: Path) -> None:
    (tmp_path / "cat").mkdir()
    (tmp_path / "cat/0.png").write_bytes(image_bytes(np.zeros((1, 1), np.uint8)))
    (tmp_path / "metadata.csv").write_text("file_name,image\ncat/0.png,1.50")
    (sample,) = samples_of(tmp_path, casts={"metadata_image": "string"})
    assert sample["metadata_image"] == "1.50"


@pytest.mark.parametrize("sample_by", ["paragraph", "document"])
def test_passages_of_text(sample_by: str, tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("1\n\n2\nand\n\nthree")
    (tmp_path / "b.txt").write_text("4")
    kept = samples_of(tmp_path, sample_by=sample_by, filter="'and' not in text")
    assert [one["text"] for one in kept] == ["1", "three", "4"][
        -1 if sample_by == "document" else 0 :
    ]


# --- casts that fail -------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "place"),
    [
        ("a.jsonl", "line 5"),
        ("a.csv", "line 6"),
        ("a.json", "element 3"),
        ("a.parquet", "sample 3"),
    ],
)
def test_a_cast_that_fails_is_a_broken_sample(name: str, place: str, tmp_path: Path) -> None:
    rows = [{"n": n, "t": text} for n, text in [(1, "a\n\nb"), (999, "no"), (300, "c"), (4, "d")]]
    if name == "a.parquet":
        pq.write_table(pa.Table.from_pylist(rows), tmp_path / name)
    else:
        text = {
            "a.jsonl": "\r\n\r\n".join(map(json.dumps, rows)),
            "a.json": json.dumps(rows),
            "a.csv": "n,t\n" + "".join(f'{one["n"]},"{one["t"]}"\n' for one in rows),
        }
        (tmp_path / name).write_text(text[name], "utf-16")
    options = {"columns": ("n",), "casts": {"n": "uint8"}, "filter": "t != 'no'"}
    with pytest.raises(
        InvalidDataset, match=f"{name}, {place}: 'n' has '?300'?, which cannot be cast to uint8"
    ):
        index_of(tmp_path, **options)
    index = index_of(tmp_path, on_error="skip", **options)
    assert samples_of(tmp_path, index) == [{"n": 1}, {"n": 4}]
    assert (index.summary.skipped, index.summary.warnings) == (
        1,
        ("The filter keeps 2 of 3 samples.",),
    )


def test_the_numbers_of_broken_samples_count_those_before(tmp_path: Path) -> None:
    labels = [b"1", b"x", b"-1", b"2"]
    write_tar(tmp_path / "a.tar", [(f"{at}.cls", one) for at, one in enumerate(labels)])
    index = index_of(tmp_path, casts={"cls": "uint8"}, on_error="skip")
    assert [one.line for one in index.summary.findings] == [2, 3]
    assert [one["cls"] for one in samples_of(tmp_path, index)] == [1, 2]


# --- CSV -------------------------------------------------------------------------------------------------------


def test_csv_is_cast_from_its_text(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text(
        "id;price;big\n1.50;1.234,5;18446744073709551615\n12;n/a;0\n13;free;1\n14;2,5;1,0\n"
    )
    casts = {"id": "string", "price": "float64", "big": "uint64"}
    index = index_of(tmp_path, casts=casts, on_error="skip")
    assert samples_of(tmp_path, index) == [
        {"id": "1.50", "price": 1234.5, "big": 2**64 - 1},
        {"id": "12", "price": None, "big": 0},
        {"id": "14", "price": 2.5, "big": 1},
    ]
    assert [one.line for one in index.summary.findings] == [4]
    assert not index.summary.warnings


def test_a_filter_on_csv_does_not_depend_on_how_rows_are_spread_over_files(tmp_path: Path) -> None:
    rows = ["0,NA,NA", "1,,", "2,DE,3"]
    for folder, files in (("one", ["\n".join(rows)]), ("many", rows)):
        (tmp_path / folder).mkdir()
        for number, text in enumerate(files):
            (tmp_path / folder / f"{number}.csv").write_text(f"id,country,n\n{text}\n")
        for filter, ids in [
            ("country != 'DE'", [0]),
            ("n is null", [0, 1]),
            ("n > 0", [2]),
            ("len(country) >= 0", [0, 2]),
        ]:
            assert [one["id"] for one in samples_of(tmp_path / folder, filter=filter)] == ids


# --- types -----------------------------------------------------------------------------------------------------


def test_literals_take_the_type_of_their_field(tmp_path: Path) -> None:
    table = {
        "score": pa.array([0.1, 0.2], pa.float32()),
        "day": [date(2024, 1, 1), date(2024, 1, 2)],
        "at": pa.array(
            [datetime(2024, 1, day, tzinfo=UTC) for day in (1, 2)], pa.timestamp("ns", "Asia/Tokyo")
        ),
    }
    pq.write_table(pa.table(table), tmp_path / "a.parquet")
    for filter in [
        "score <= 0.1",
        "score in [0.1]",
        "at <= '2024-01-01'",
        "at == '2024-01-01 09:00+09:00'",
        "day in ['2024-01-01'] and at == day",
    ]:
        assert samples_of(tmp_path, columns=("day",), filter=filter) == [{"day": "2024-01-01"}]


def test_int96_times_beside_chosen_columns(tmp_path: Path) -> None:
    times = [datetime(9999, 12, 31, tzinfo=UTC), datetime(2000, 1, 1, tzinfo=UTC)]
    table = pa.table({"end": times, "n": [0, 1]})
    pq.write_table(table, tmp_path / "a.parquet", use_deprecated_int96_timestamps=True)
    assert samples_of(tmp_path, columns=("n",), filter="end > '2262-05-01'") == [{"n": 0}]


def test_classes(tmp_path: Path) -> None:
    features = {"label": {"_type": "ClassLabel", "names": ["dog", "cat"]}}
    told = {"huggingface": json.dumps({"info": {"features": features}})}
    pq.write_table(pa.table({"label": [0, 1], "n": [5, 6]}, metadata=told), tmp_path / "a.parquet")
    cats = dataset_of(tmp_path, casts={"label": "uint8"}, filter="label == 'cat'")
    assert (list(cats), cats.classes) == ([{"label": 1, "n": 6}], {"label": ("dog", "cat")})
    assert cats.with_classes({"label": ["cat"]})[0]["label"] == 0
    assert dataset_of(tmp_path, columns=("n",)).classes == {}
    with pytest.raises(InvalidDataset, match=r"class 'cats'.*perhaps cat was"):
        index_of(tmp_path, filter="label != 'cats'")
    with pytest.raises(InvalidDataset, match="labels of classes"):
        index_of(tmp_path, casts={"label": "string"})
    assert (
        dataset_of(write_dataset("images", tmp_path / "images"), columns=("image",)).classes == {}
    )


def test_batches_have_the_types_that_were_asked_for(tmp_path: Path) -> None:
    write_lines(
        tmp_path / "a.jsonl",
        {"a": 0.1, "b": 0.1, "c": [1, 2], "d": "1"},
        {"a": 1, "b": 1, "c": [3, 4], "d": 2},
    )
    casts = {"a": "float64", "c": "int8", "d": "uint64"}
    mix = Dataset(
        [member_of(tmp_path, casts=casts), member_of(tmp_path, casts=casts | {"c": "int16"})]
    )
    for dataset, c in ((distroml.dataset(tmp_path, casts=casts), "int8"), (mix, "int16")):
        batch = {name: np.asarray(one) for name, one in dataset.batch([0, 1]).items()}
        assert {name: one.dtype.name for name, one in batch.items()} == casts | {
            "b": "float32",
            "c": c,
        }
        assert batch["a"].tolist() == [0.1, 1.0]
