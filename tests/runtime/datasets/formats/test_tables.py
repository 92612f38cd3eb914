"""Parquet and Arrow, and what Hugging Face makes of them."""

from __future__ import annotations

import datetime
import decimal
import json
import struct
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from distroml.errors import InvalidDataset
from distroml.runtime.datasets.formats.arrow_framing import blocks_of
from distroml.runtime.datasets.index import encode, hash_of
from tests.runtime.datasets.indexed import index_of, samples_of, types_of
from tests.runtime.datasets.samples import image_bytes

Write = Callable[..., None]
WORDS = pa.table({"word": pa.array([f"w{n % 7}" for n in range(90)]).dictionary_encode()})
NOON = datetime.datetime(2024, 2, 29, 12)


def write_parquet(stem: Path, table: pa.Table, rows: int = 30, **options: Any) -> None:
    stem.parent.mkdir(parents=True, exist_ok=True)
    pq.write_table(table, stem.with_suffix(".parquet"), row_group_size=rows, **options)


def write_arrow(
    stem: Path, table: pa.Table, rows: int = 30, new: Any = pa.ipc.new_stream, **options: Any
) -> None:
    stem.parent.mkdir(parents=True, exist_ok=True)
    path, chosen = str(stem.with_suffix(".arrow")), pa.ipc.IpcWriteOptions(**options)
    with new(path, table.schema, options=chosen) as writer:
        writer.write_table(table, max_chunksize=rows)


@pytest.fixture(params=[write_parquet, write_arrow])
def write(request: pytest.FixtureRequest) -> Write:
    return request.param


def plain(value: Any) -> Any:
    """With arrays as type and contents, so that == compares them."""
    if isinstance(value, np.ndarray):
        assert value.flags.writeable
        return value.dtype.name, value.tolist()
    if isinstance(value, dict):
        return {name: plain(one) for name, one in value.items()}
    return list(map(plain, value)) if isinstance(value, list) else value


def column_of(directory: Path, name: str, **parsing: Any) -> list[Any]:
    return [plain(sample[name]) for sample in samples_of(directory, **parsing)]


COLUMNS: dict[str, tuple[pa.DataType, list[Any], str, list[Any] | None]] = {
    "int": (pa.uint64(), [2**64 - 1, None, 0], "uint64", None),
    "half": (pa.float16(), [np.float16(0.5), None, np.float16(2)], "float16", None),
    "flag": (pa.bool_(), [True, None, False], "bool", None),
    "text": (pa.large_string(), ["größe", None, ""], "string", None),
    "data": (pa.binary(2), [b"\0\xff", None, b"ab"], "bytes", None),
    "blob": (pa.binary(), [b"", None, b"\xff"], "bytes", None),
    "blank": (pa.string(), ["", "", None], "string", None),
    "none": (pa.null(), [None] * 3, "null", None),
    "words": (pa.list_(pa.string()), [["a", None], None, []], "string[]", None),
    "tags": (
        pa.list_(pa.dictionary(pa.int8(), pa.string())),
        [["a"], ["b", "a"], None],
        "string[]",
        None,
    ),
    "pair": (pa.struct({"a": pa.int8()}), [{"a": 1}, None, {"a": None}], "{a: int8}", None),
    "ids": (
        pa.list_(pa.int32()),
        [[1, 2], [], [3, None]],
        "int32[]",
        [("int32", [1, 2]), ("int32", []), [3, None]],
    ),
    "fixed": (
        pa.list_(pa.bool_(), 1),
        [[True], [False], [True]],
        "bool[]",
        [("bool", [True]), ("bool", [False]), ("bool", [True])],
    ),
    "grid": (
        pa.large_list(pa.list_(pa.int8())),
        [[[1], [2]], None, [[1], [2, 3]]],
        "int8[][]",
        [("int8", [[1], [2]]), None, [("int8", [1]), ("int8", [2, 3])]],
    ),
    "map": (
        pa.map_(pa.string(), pa.int8()),
        [[("a", 1)], None, []],
        "map<string, int8>",
        [{"a": 1}, None, {}],
    ),
    "time": (
        pa.timestamp("ms", "UTC"),
        [NOON, None, NOON],
        "timestamp[ms, tz=UTC]",
        ["2024-02-29T12:00:00.000Z", None, "2024-02-29T12:00:00.000Z"],
    ),
    "day": (pa.date32(), [None, NOON.date(), None], "date32[day]", [None, "2024-02-29", None]),
    "span": (pa.duration("ms"), [1500, None, 0], "duration[ms]", [1.5, None, 0.0]),
    "price": (
        pa.decimal128(5, 2),
        [decimal.Decimal("1.25"), None, 2],
        "decimal128(5, 2)",
        [1.25, None, 2.0],
    ),
}


@pytest.mark.parametrize("rows", [1, 2, 3])
def test_the_values_of_all_types(write: Write, rows: int, tmp_path: Path) -> None:
    table = pa.table({name: pa.array(one[1], one[0]) for name, one in COLUMNS.items()})
    write(tmp_path / "a", table, rows)
    for chunk_bytes in (256, 2**20):
        index = index_of(tmp_path, chunk_bytes=chunk_bytes)
        samples = samples_of(tmp_path, index)
        for name, (_, given, type, expected) in COLUMNS.items():
            assert [plain(one[name]) for one in samples] == (expected or given), name
            assert types_of(index)[name] == type


@pytest.mark.parametrize("axes", [None, [0, 1, 2], [2, 0, 1]])
def test_tensors_have_their_shape(write: Write, axes: list[int] | None, tmp_path: Path) -> None:
    stored = np.arange(24, dtype=np.float32).reshape(2, 3, 4)
    kind = pa.fixed_shape_tensor(pa.float32(), stored.shape, permutation=axes)
    rows = pa.array([stored.ravel().tolist(), [None] * 24], kind.storage_type)
    write(tmp_path / "a", pa.table({"x": kind.wrap_array(rows)}))
    tensor = stored.transpose(axes or [0, 1, 2])
    assert column_of(tmp_path, "x") == [plain(tensor), np.full(tensor.shape, None).tolist()]
    assert types_of(index_of(tmp_path)) == {"x": f"float32{list(tensor.shape)}"}


@pytest.mark.parametrize("axes", [None, [1, 0]])
def test_tensors_of_any_shape(axes: list[int] | None, tmp_path: Path) -> None:
    kind = pa.struct({"data": pa.list_(pa.int8()), "shape": pa.list_(pa.int32(), 2)})
    described = {
        "ARROW:extension:name": "arrow.variable_shape_tensor",
        "ARROW:extension:metadata": json.dumps({"permutation": axes} if axes else {}),
    }
    rows = pa.array([{"data": [1, 2, 3, 4, 5, 6], "shape": [2, 3]}], kind)
    write_arrow(tmp_path / "a", pa.table([rows], pa.schema([pa.field("x", kind, True, described)])))
    tensor = np.int8([[1, 2, 3], [4, 5, 6]]).transpose(axes or [0, 1])
    assert column_of(tmp_path, "x") == [plain(tensor)]


def test_rarer_types_of_arrow(tmp_path: Path) -> None:
    columns = {
        "flag": pa.bool8().wrap_array(pa.array([2], pa.int8())),
        "day": pa.array([NOON.date()], pa.date64()),
        "codes": pa.ListArray.from_arrays([0, 2], pa.array([5, 6], pa.int8()).dictionary_encode()),
        "twice": pa.array([[("a", 1), ("a", 2)]], pa.map_(pa.string(), pa.int8())),
    }
    write_arrow(tmp_path / "a", pa.table(columns))
    [sample] = samples_of(tmp_path)
    assert sample.pop("flag") is True
    assert plain(sample) == {
        "day": "2024-02-29",
        "codes": ("int8", [5, 6]),
        "twice": [("a", 1), ("a", 2)],
    }


def test_the_longest_samples(write: Write, tmp_path: Path) -> None:
    texts, ids = ["a"] * 90, [[1]] * 90
    texts[70], ids[3] = "a" * 500, [1] * 50
    write(tmp_path / "a", pa.table({"text": texts, "ids": ids}))
    assert index_of(tmp_path, chunk_bytes=256).summary.longest[:3] == (70, 3, 0)


def test_images_of_hugging_face(write: Write, tmp_path: Path) -> None:
    files = [image_bytes(np.full((2, 3), grey, np.uint8)) for grey in range(4)]
    files[1:3] = files[1][:45], None
    images = pa.array([{"bytes": data, "path": "a.png"} for data in files])
    features = {"image": {"_type": "Image"}, "audio": {"_type": "Audio"}}
    described = {"huggingface": json.dumps({"info": {"features": features}})}
    write(tmp_path / "a", pa.table({"image": images, "audio": images}, metadata=described), 3)
    with pytest.raises(InvalidDataset, match=r"sample 2: the image cannot be decoded"):
        index_of(tmp_path)
    index = index_of(tmp_path, on_error="skip", chunk_bytes=256)
    assert [finding.line for finding in index.summary.findings] == [2, 3]
    assert "only the path" in index.summary.findings[1].reason
    samples = samples_of(tmp_path, index)
    assert [one["image"].tolist() for one in samples] == [[[[grey] * 3] * 3] * 2 for grey in (0, 3)]
    assert samples[1]["audio"] == {"bytes": files[3], "path": "a.png"}


def test_folders_of_hive_are_columns(write: Write, tmp_path: Path) -> None:
    write(tmp_path / "year=2023/city=S%C3%A3o Paulo/a", pa.table({"n": [0]}))
    write(tmp_path / "year=2024/city=7/a", pa.table({"n": [1]}))
    write(tmp_path / "year=__HIVE_DEFAULT_PARTITION__/city=x/a", pa.table({"n": [2]}))
    (tmp_path / "_SUCCESS").touch()
    assert types_of(index_of(tmp_path)) == {"n": "int64", "city": "string", "year": "int64"}
    assert column_of(tmp_path, "year") == [2023, 2024, None]
    assert column_of(tmp_path, "city") == ["São Paulo", "7", "x"]
    write(tmp_path / "loose", pa.table({"n": [3]}))
    with pytest.raises(InvalidDataset, match=r"loose.* different keys"):
        index_of(tmp_path)


def test_files_may_differ_in_how_they_store_the_same_fields(write: Write, tmp_path: Path) -> None:
    write(tmp_path / "a", pa.table({"n": [None], "text": pa.array(["a"], pa.large_string())}))
    write(tmp_path / "b", pa.table({"text": pa.array(["b"]).dictionary_encode(), "n": [1]}))
    write(tmp_path / "c", pa.table({"other": pa.array([], pa.int8())}))
    assert types_of(index_of(tmp_path)) == {"n": "int64", "text": "string"}
    assert samples_of(tmp_path) == [{"n": None, "text": "a"}, {"n": 1, "text": "b"}]


@pytest.mark.parametrize(
    ("one", "other", "type"),
    [
        ([{"a": None, "b": "x"}], [{"b": None, "a": 1}], "{a: int64, b: string}"),
        ([[{"a": []}]], [[{"a": ["x"]}]], "{a: string[]}[]"),
        ([[[]]], [[["x"]]], "string[][]"),
        (pa.array([1], pa.int8()), [2**40], "int64"),
        ([1], [0.5], "float64"),
        (pa.array([None], pa.float64()), ["x"], "string"),
        (pa.array([[1]], pa.list_(pa.int32())), [[2]], "int64[]"),
        (pa.array([NOON], pa.timestamp("ms")), [NOON], "timestamp[ms]"),
    ],
)
def test_types_that_fit_each_other(
    write: Write, one: Any, other: Any, type: str, tmp_path: Path
) -> None:
    write(tmp_path / "a", pa.table({"x": one}))
    write(tmp_path / "b", pa.table({"x": other}))
    assert types_of(index_of(tmp_path)) == {"x": type}
    first, second = (np.asarray(sample["x"]).dtype.str for sample in samples_of(tmp_path))
    assert first == second or not type.startswith(("int", "float"))


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ([{"a": 1}], [{"b": 1}]),
        ([{"a": [1]}], [{"a": ["x"]}]),
        ([[]], [NOON]),
        ([1], [True]),
        ([0.5] + [None] * 90, ["x"]),
        ([-1], pa.array([1], pa.uint64())),
        ([NOON], pa.array([NOON], pa.timestamp("us", "UTC"))),
    ],
)
def test_incompatible_column_types_are_refused(one: Any, other: Any, tmp_path: Path) -> None:
    write_arrow(tmp_path / "a", pa.table({"x": one}))
    write_arrow(tmp_path / "b", pa.table({"x": other}))
    with pytest.raises(InvalidDataset, match=r"'x' is .* in one and .* in the other"):
        index_of(tmp_path, chunk_bytes=256)


@pytest.mark.parametrize(
    ("other", "said"),
    [
        (pa.table({"n": ["1"]}), r"'a\..*'b\..*'n' is int64 in one and string in the other"),
        (pa.table({"n": [1], "more": [2]}), "only one of them has 'more'"),
        (pa.table([[1], [2]], ["n", "n"]), "several columns of the name 'n'"),
        (pa.table({"n": pa.StructArray.from_arrays([[1], [2]], "aa")}), "several members"),
    ],
)
def test_other_fields_are_refused(write: Write, other: pa.Table, said: str, tmp_path: Path) -> None:
    write(tmp_path / "a", pa.table({"n": [1]}))
    write(tmp_path / "b", other)
    with pytest.raises(InvalidDataset, match=said):
        index_of(tmp_path)


class TestParquet:
    @pytest.mark.parametrize("codec", ["none", "snappy", "gzip", "brotli", "lz4", "zstd"])
    def test_codecs(self, codec: str, tmp_path: Path) -> None:
        write_parquet(tmp_path / "a", WORDS, compression=codec, data_page_version="2.0")
        assert samples_of(tmp_path, chunk_bytes=256) == WORDS.to_pylist()

    def test_empty_row_groups_between_others(self, tmp_path: Path) -> None:
        with pq.ParquetWriter(tmp_path / "a.parquet", WORDS.schema) as writer:
            for part in (WORDS[:0], WORDS[:40], WORDS[:0], WORDS[40:]):
                writer.write_table(part)
        assert samples_of(tmp_path) == samples_of(tmp_path, chunk_bytes=256) == WORDS.to_pylist()

    @pytest.mark.parametrize("chunk_bytes", [256, 2**20])
    def test_an_early_parquet_mr_that_understates_lengths(
        self, chunk_bytes: int, tmp_path: Path
    ) -> None:
        table = pa.table({"word": [f"word number {at:03}" for at in range(96)]})
        options = {"compression": None, "store_schema": False, "write_statistics": False}
        write_parquet(tmp_path / "a", table, 32, **options)
        file = tmp_path / "a.parquet"
        data, about = file.read_bytes(), pq.read_metadata(file)
        length, writer = about.row_group(0).column(0).total_compressed_size, about.created_by
        true, told = (bytes([2 * one & 127 | 128, 2 * one >> 7]) for one in (length, length - 12))
        begin = len(data) - 8 - about.serialized_size
        early = "parquet-mr version 1.1.0".ljust(len(writer))
        footer = data[begin:].replace(true, told).replace(writer.encode(), early.encode())
        file.write_bytes(data[:begin] + footer)
        assert pq.read_metadata(file).row_group(2).column(0).total_compressed_size == length - 12
        index = index_of(tmp_path, chunk_bytes=chunk_bytes)
        assert samples_of(tmp_path, index) == pq.read_table(file).to_pylist() == table.to_pylist()

        first = index.chunks[0]  # as it was cut by the lengths in the footer
        first["length"] -= 12
        first["hash"] = hash_of(data[: first["length"]])
        with pytest.raises(InvalidDataset, match=r"early parquet-mr.*Register the files again"):
            samples_of(tmp_path, index)

    def test_timestamps_of_96_bits_keep_years_and_nanoseconds(self, tmp_path: Path) -> None:
        times = [datetime.datetime.max, None, datetime.datetime(1, 1, 1), NOON]
        kind = pa.map_(pa.string(), pa.timestamp("us"))
        columns = {
            "at": times,
            "deep": [{"n": 1, "all": [one]} if one else None for one in times],
            "map": pa.array([[("k", one)] if one else None for one in times], kind),
            "fine": pa.array([1, 2, 3, 4], pa.timestamp("ns")),
        }
        options = {"use_deprecated_int96_timestamps": True, "use_dictionary": False}
        write_parquet(tmp_path / "a", pa.table(columns), 3, compression=None, **options)
        last, file = struct.pack("<q", 86_399_999_999_000), tmp_path / "a.parquet"
        file.write_bytes(file.read_bytes().replace(last, struct.pack("<q", 86_399_999_999_900)))
        texts = [
            "9999-12-31T23:59:59.999999900",
            None,
            "0001-01-01T00:00:00.000000000",
            "2024-02-29T12:00:00.000000000",
        ]
        assert column_of(tmp_path, "at") == texts
        assert column_of(tmp_path, "deep") == [one and {"n": 1, "all": [one]} for one in texts]
        assert column_of(tmp_path, "map") == [one and {"k": one} for one in texts]
        assert column_of(tmp_path, "fine")[0] == "1970-01-01T00:00:00.000000001"

    def test_a_large_footer_is_parsed_once(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        write_parquet(tmp_path / "a", WORDS.replace_schema_metadata({"long": "x" * 2**20}), 5)
        index, parsed = index_of(tmp_path, chunk_bytes=256), Mock(wraps=pq.read_metadata)
        monkeypatch.setattr(pq, "read_metadata", parsed)
        assert samples_of(tmp_path, index) == WORDS.to_pylist()
        assert index.extent.chunks > parsed.call_count == 1

    def test_splits_in_the_names_of_files(self, tmp_path: Path) -> None:
        for split in ("train", "validation"):
            write_parquet(tmp_path / f"data/{split}-00000-of-00001", WORDS)
        with pytest.raises(InvalidDataset, match=r"--include 'data/train\*'"):
            index_of(tmp_path)
        assert index_of(tmp_path, include=("data/train*",)).extent.samples == 90

    def test_a_table_of_delta_lake_is_refused(self, tmp_path: Path) -> None:
        write_parquet(tmp_path / "a", WORDS)
        (tmp_path / "_delta_log").mkdir()
        (tmp_path / f"_delta_log/{0:020}.json").write_text("{}")
        with pytest.raises(InvalidDataset, match="Delta Lake"):
            index_of(tmp_path)


class TestArrow:
    @pytest.mark.parametrize("new", [pa.ipc.new_stream, pa.ipc.new_file])
    @pytest.mark.parametrize(
        "options", [{"compression": "lz4"}, {"compression": "zstd"}, {"use_legacy_format": True}]
    )
    def test_streams_and_files(self, new: Any, options: dict[str, Any], tmp_path: Path) -> None:
        write_arrow(tmp_path / "a", WORDS, new=new, **options)
        index = index_of(tmp_path, chunk_bytes=256)
        assert (index.extent.chunks, samples_of(tmp_path, index)) == (3, WORDS.to_pylist())

    @pytest.mark.parametrize("new", [pa.ipc.new_stream, pa.ipc.new_file])
    def test_dictionaries_that_grow(self, new: Any, tmp_path: Path) -> None:
        parts = [pa.array(words).dictionary_encode() for words in (["a"], ["a", "b"])]
        table = pa.table({"word": pa.chunked_array(parts)})
        write_arrow(tmp_path / "a", table, new=new, emit_dictionary_deltas=True)
        assert column_of(tmp_path, "word", chunk_bytes=256) == ["a", "a", "b"]

    def test_a_file_with_views_and_its_dictionary_last_as_polars_has_it(
        self, tmp_path: Path
    ) -> None:
        table = WORDS.append_column("view", pa.array(["a long text, " * 2] * 90, pa.string_view()))
        write_arrow(tmp_path / "a", table, new=pa.ipc.new_file)
        data = (tmp_path / "a.arrow").read_bytes()
        [block], _ = blocks_of(data)
        end = len(data) - 10 - int.from_bytes(data[-10:-6], "little")
        footer = data[end:].replace(struct.pack("<Q", block.start), struct.pack("<Q", end), 1)
        before = data[:8] + bytes(block.stop - 8) + data[block.stop : end]
        (tmp_path / "a.arrow").write_bytes(before + data[block.start : block.stop] + footer)
        index = index_of(tmp_path, chunk_bytes=256)
        assert (index.extent.chunks, samples_of(tmp_path, index)) == (3, table.to_pylist())

    @pytest.mark.parametrize(
        ("change", "said"),
        [
            (lambda data: data * 2, "more follows the end"),
            (lambda data: b"FEA1" + data, "Feather's first version"),
            (lambda data: b"some words", "no Arrow file"),
        ],
    )
    def test_what_is_refused(self, change: Any, said: str, tmp_path: Path) -> None:
        write_arrow(tmp_path / "a", WORDS)
        (tmp_path / "a.arrow").write_bytes(change((tmp_path / "a.arrow").read_bytes()))
        with pytest.raises(InvalidDataset, match=said):
            index_of(tmp_path)


def save_to_disk(folder: Path, numbers: list[int]) -> None:
    names = [f"data-{at:05}-of-{len(numbers):05}.arrow" for at in range(len(numbers))]
    for name, number in zip(names, numbers, strict=True):
        write_arrow(folder / name, pa.table({"n": [number]}))
    write_arrow(folder / "cache-1c80317fa3b1799d", pa.table({"indices": [0]}))
    state = {"_data_files": [{"filename": name} for name in names], "_split": None}
    (folder / "state.json").write_text(json.dumps(state, indent=2))
    (folder / "dataset_info.json").write_text("{}")


class TestSavedByHuggingFace:
    def test_caches_are_passed_over(self, tmp_path: Path) -> None:
        save_to_disk(tmp_path, [0, 1])
        assert "cache-1c80" in index_of(tmp_path).summary.warnings[0]
        assert column_of(tmp_path, "n") == [0, 1]
        (tmp_path / "state.json").unlink()
        assert column_of(tmp_path, "n") == [0, 1]

    def test_a_missing_file_is_named(self, tmp_path: Path) -> None:
        save_to_disk(tmp_path, [0, 1])
        (tmp_path / "data-00000-of-00002.arrow").unlink()
        with pytest.raises(InvalidDataset, match=r"lists the file 'data-00000-of-00002\.arrow'"):
            index_of(tmp_path)
        assert column_of(tmp_path, "n", exclude=("data-00000-of-00002.arrow",)) == [1]

    def test_splits_of_any_name(self, tmp_path: Path) -> None:
        save_to_disk(tmp_path / "pretrain", [0])
        save_to_disk(tmp_path / "holdout", [1])
        (tmp_path / "dataset_dict.json").write_text('{"splits": ["pretrain", "holdout"]}')
        with pytest.raises(InvalidDataset, match=r"\(holdout, pretrain\).*add /holdout to the URL"):
            index_of(tmp_path)
        assert column_of(tmp_path / "pretrain", "n") == [0]
        assert column_of(tmp_path, "n", include=("holdout/",)) == [1]


READER = """
import pathlib, sys
from distroml.runtime.datasets.index import decode
from tests.runtime.datasets.indexed import samples_of
samples = samples_of(pathlib.Path(sys.argv[1]), decode(sys.stdin.buffer.read()))
print(len(samples), "pandas" in sys.modules)
"""


@pytest.mark.integration
def test_a_first_batch_does_not_wait_for_pandas(tmp_path: Path) -> None:
    """pyarrow imports it where it is installed, as it is beside Hugging Face's ``datasets``."""
    write_parquet(tmp_path / "one", pa.table({"n": [1], "x": [[0.5]], "text": ["a"]}))
    done = subprocess.run(
        [sys.executable, "-c", READER, tmp_path],
        input=encode(index_of(tmp_path)),
        stdout=subprocess.PIPE,
        cwd=Path(__file__).parents[4],
        check=True,
    )
    assert done.stdout == b"1 False\n"
