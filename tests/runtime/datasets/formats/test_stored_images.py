"""Images that are no photographs, in each format that holds images."""

from __future__ import annotations

import io
import json
import struct
import tarfile
import zlib
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import Image

from distroml.errors import InvalidDataset
from distroml.runtime.datasets.previews.showing import values_of
from tests.runtime.datasets.indexed import index_of, samples_of
from tests.runtime.datasets.samples import image_bytes

MASK = np.arange(48, dtype=np.uint8).reshape(6, 8) % 20


def with_palette() -> Image.Image:
    image = Image.frombytes("P", (8, 6), MASK.tobytes())
    image.putpalette(bytes(range(255, -1, -1)) * 3)
    return image


def write(directory: Path, format: str, files: list[bytes]) -> Path:
    """Each as the field ``image``, or ``png`` in a tar."""
    directory.mkdir(exist_ok=True)
    if format == "parquet":
        features = json.dumps({"info": {"features": {"image": {"_type": "Image"}}}})
        table = pa.table({"image": [{"bytes": one, "path": ""} for one in files]})
        pq.write_table(
            table.replace_schema_metadata({"huggingface": features}), directory / "a.parquet"
        )
    elif format == "webdataset":
        with tarfile.open(directory / "a.tar.gz", "w:gz") as archive:
            for number, data in enumerate(files):
                member = tarfile.TarInfo(f"{number}.png")
                member.size = len(data)
                archive.addfile(member, io.BytesIO(data))
    else:
        for number, data in enumerate(files):
            (directory / f"{number}.png").write_bytes(data)
    return directory


def images_of(directory: Path, **parsing: Any) -> list[Any]:
    return [one.get("image", one.get("png")) for one in samples_of(directory, **parsing)]


FILES = [
    image_bytes(MASK.astype(np.uint16) * 300),
    image_bytes(with_palette()),
    image_bytes(np.stack([MASK] * 4, axis=2)),
    image_bytes(MASK),
    image_bytes(MASK > 9),
    image_bytes(MASK.astype(np.float32) - 2.5, "TIFF"),
]


@pytest.mark.parametrize("format", ["images", "webdataset", "parquet"])
def test_what_rgb_loses_is_told_once_and_an_option_keeps_it(format: str, tmp_path: Path) -> None:
    plain = index_of(write(tmp_path, format, FILES))
    [told] = plain.summary.warnings
    assert all(word in told for word in ("16-bit", "palette", "transparent", "--images stored"))
    chosen = index_of(tmp_path, images="rgb")
    assert (chosen.digest, chosen.summary.warnings) == (plain.digest, ())
    stored = index_of(tmp_path, images="stored")
    assert stored.digest != plain.digest
    for got, file in zip(images_of(tmp_path, index=stored), FILES, strict=True):
        np.testing.assert_array_equal(got, np.array(Image.open(io.BytesIO(file))), strict=True)
    assert images_of(tmp_path, images="bytes") == FILES
    shown = values_of(samples_of(tmp_path, stored)[0], stored.summary.fields)
    assert "uint16[6, 8] 0 300" in [*shown.values()][-1].text


def test_photographs_get_no_warning(tmp_path: Path) -> None:
    files = [image_bytes(MASK), image_bytes(Image.new("RGBA", (2, 2), "red"))]
    assert index_of(write(tmp_path, "images", files)).summary.warnings == ()


def deep_colours() -> bytes:
    parts = {
        b"IHDR": struct.pack(">2I5B", 1, 1, 16, 2, 0, 0, 0),
        b"IDAT": zlib.compress(bytes(range(7))),
        b"IEND": b"",
    }
    return b"\x89PNG\r\n\x1a\n" + b"".join(
        struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))
        for kind, data in parts.items()
    )


@pytest.mark.parametrize("what", ["colours of 16 bits", "several frames"])
def test_what_pillow_would_cut_is_not_given_as_stored(what: str, tmp_path: Path) -> None:
    pages = image_bytes(MASK, "TIFF", save_all=True, append_images=[Image.fromarray(MASK)])
    write(tmp_path, "images", [pages if "frames" in what else deep_colours()])
    assert what in index_of(tmp_path).summary.warnings[0]
    with pytest.raises(InvalidDataset, match=f"{what}, which only --images bytes keeps"):
        index_of(tmp_path, images="stored")


def test_a_format_without_images_refuses_the_option(tmp_path: Path) -> None:
    (tmp_path / "a.jsonl").write_text('{"n": 1}\n')
    with pytest.raises(InvalidDataset, match="has no --images"):
        index_of(tmp_path, images="stored")
