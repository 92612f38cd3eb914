"""Which samples a preview shows, and how."""

from __future__ import annotations

import base64
import io
import json
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
from PIL import Image

from distroml.errors import InvalidDataset, NotFound
from distroml.runtime.datasets.index import decode, encode
from distroml.runtime.datasets.previews import picking, showing
from distroml.runtime.datasets.previews.decoder import preview_of
from distroml.runtime.datasets.previews.documents import MAX_RESPONSE_BYTES, Preview, Wanted
from distroml.runtime.datasets.stores.direct import DirectSupply
from distroml.runtime.datasets.stores.local import LocalStore
from tests.runtime.datasets.indexed import index_of, samples_of
from tests.runtime.datasets.samples import FORMATS, image_bytes, write_dataset


def preview(directory: Path, **wanted: Any) -> Preview:
    picked = picking.pick(index_of(directory, chunk_bytes=256), Wanted(**wanted))
    picked = picked._replace(excerpt=decode(encode(picked.excerpt)))  # as the decoder gets it
    fetched = list(map(DirectSupply(LocalStore(directory)).fetch, picked.spans))
    return preview_of("a@1", picked, fetched)


def ids_of(found: Preview) -> list[int]:
    return [sample.id for sample in found.samples]


@pytest.mark.integration
@pytest.mark.parametrize("format", FORMATS)
def test_preview_values_match_their_sample_ids(format: str, tmp_path: Path) -> None:
    index = index_of(write_dataset(format, tmp_path))
    samples, found = samples_of(tmp_path, index), preview(tmp_path, which="random", count=12)
    assert len(set(ids_of(found))) == 12
    for one in found.samples:
        assert one.values == showing.values_of(samples[one.id], index.summary.fields)
        assert (one.file, one.number) == index.place_of(one.id)
        assert list(one.values) == [field.name for field in found.fields]


def test_first_random_and_longest(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("".join(f"{'x' * (n * 7 % 50 + 1)}\n" for n in range(50)))
    last = preview(tmp_path, at=47)
    assert (ids_of(last), last.truncated) == ([47, 48, 49], False)
    assert [one.size_bytes for one in preview(tmp_path, which="longest", count=2).samples] == [
        50,
        49,
    ]
    one, again, other = (ids_of(preview(tmp_path, which="random", seed=seed)) for seed in (1, 1, 2))
    assert one == again != other
    assert sorted(ids_of(preview(tmp_path, which="random", count=100))) == list(range(50))
    with pytest.raises(NotFound, match="from 0 to 49"):
        preview(tmp_path, at=50)


def test_little_is_fetched(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    index = index_of(write_dataset("parquet", tmp_path))
    monkeypatch.setattr(picking, "MAX_FETCHED_BYTES", 1)
    first = picking.pick(index, Wanted(at=12))
    assert ([one.id for one in first.picks], first.is_truncated) == ([12, 13, 14, 15], True)
    drawn = picking.pick(index, Wanted(which="random"))
    assert (len({one.id for one in drawn.picks}), len(drawn.spans)) == (10, 2)
    assert len({one.id // 16 for one in drawn.picks}) == 1
    monkeypatch.setattr(picking, "MAX_CHUNK_BYTES", 1)
    with pytest.raises(InvalidDataset, match=r"part-00000\.parquet can only be read in a piece"):
        picking.pick(index, Wanted())


@pytest.mark.integration
@pytest.mark.parametrize("fields", [30, 400])
def test_the_answer_is_bounded(fields: int, tmp_path: Path) -> None:
    line = json.dumps({f"{field}{'n' * 200}": "\x01" * 1400 for field in range(fields)})
    (tmp_path / "a.jsonl").write_text(f"{line}\n" * 8)
    found = preview(tmp_path)
    assert found.truncated
    assert ids_of(found) == list(range(len(found.samples)))
    assert MAX_RESPONSE_BYTES / 2 < len(msgspec.json.encode(found)) <= MAX_RESPONSE_BYTES


@pytest.mark.parametrize(
    ("value", "kind", "text"),
    [
        ("a\ud800", "text", "a?"),
        (float("nan"), "json", "NaN"),
        (2**70, "json", str(2**70)),
        (None, "json", "null"),
        (
            {"é": [1, np.int8([2])], "b": b"x"},
            "json",
            """{"é": [1, <int8[1] 2>], "b": <1 bytes b'x'>}""",
        ),
        (np.float32([[0.1, np.inf]]), "array", "float32[1, 2] 0.1 inf"),
        (b"\0a", "bytes", r"2 bytes b'\x00a'"),
    ],
)
def test_values(value: Any, kind: str, text: str) -> None:
    shown = showing.values_of({"a": value}, ())["a"]
    assert (shown.kind, shown.text, shown.truncated) == (kind, text, False)


@pytest.mark.parametrize(
    "value", ["a" * 9999, ["a" * 9999], [0] * 9999, bytes(9999), np.zeros((2,) * 20)], ids=type
)
def test_long_values_are_shortened(value: Any) -> None:
    shown = showing.values_of({"a": value}, ())["a"]
    assert shown.truncated
    assert len(shown.text) <= showing.MAX_VALUE_CHARACTERS


def test_thumbnails(tmp_path: Path) -> None:
    (tmp_path / "a.png").write_bytes(image_bytes(Image.new("RGB", (1000, 500), "white")))
    shown = preview(tmp_path).samples[0].values["image"]
    head, _, data = (shown.thumbnail or "").partition(",")
    assert (shown.kind, shown.text, head) == ("image", "1000 × 500", "data:image/jpeg;base64")
    thumbnail = Image.open(io.BytesIO(base64.b64decode(data)))
    assert (thumbnail.size, thumbnail.getpixel((9, 9))) == ((128, 64), (255, 255, 255))
