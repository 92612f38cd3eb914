"""Folders of images."""

from __future__ import annotations

import struct
import zlib
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image

from distroml.errors import InvalidDataset
from tests.runtime.datasets.indexed import index_of, samples_of
from tests.runtime.datasets.samples import image_bytes

NOISE = np.random.default_rng(0).integers(0, 256, (64, 64, 3), np.uint8)


def write(directory: Path, *names: str) -> Path:
    for name in names:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(image_bytes(NOISE[:2, :2]))
    return directory


def pixels_of(directory: Path, data: bytes) -> Any:
    (directory / "a.jpg").write_bytes(data)
    [sample] = samples_of(directory)
    return sample["image"]


@pytest.mark.parametrize(
    ("names", "classes", "labels"),
    [
        (["dog/1.png", "cat/2.PNG", "cat/1.png"], ["cat", "dog"], [0, 0, 1]),
        (["all/cat/images/1.png", "all/dog/1.png"], ["cat", "dog"], [0, 1]),
        (["bullet_train/1.png", "test_tube/1.png"], ["bullet_train", "test_tube"], [0, 1]),
        (["plane/1.png", "train/1.png"], ["plane", "train"], [0, 1]),
        (["cat/1.png"], ["cat"], [0]),
        (["1.png", "2.png"], [], [None, None]),
        (["train2017/1.png"], [], [None]),
    ],
)
def test_classes(names: list[str], classes: list[str], labels: list[Any], tmp_path: Path) -> None:
    index = index_of(write(tmp_path, *names))
    assert index.summary.settings == {"classes": classes}
    assert [sample.get("label") for sample in samples_of(tmp_path, index)] == labels


@pytest.mark.parametrize(
    ("names", "said"),
    [
        (["train/1.png", "val/1.png"], r"splits \(train, val\)"),
        (["x/seg_train/cat/1.png", "x/seg_test/cat/1.png"], "add /x/seg_train to the URL"),
        (["nut/train/1.png", "nut/test/1.png", "cap/train/1.png"], r"splits \(train, test\)"),
        (["cat/1.png", "dog/1.png", "cover.png"], "'cover.png' has no class"),
    ],
)
def test_folders_that_are_no_classes(names: list[str], said: str, tmp_path: Path) -> None:
    with pytest.raises(InvalidDataset, match=said):
        index_of(write(tmp_path, *names))


def test_splits_that_are_asked_for_share_their_classes(tmp_path: Path) -> None:
    write(tmp_path, "train/cat/1.png", "train/dog/1.png", "val/dog/1.png")
    samples = samples_of(tmp_path, include=("train/", "val/"))
    assert [sample["label"] for sample in samples] == [0, 1, 1]


def palette() -> Image.Image:
    image = Image.new("P", (3, 2), 1)
    image.putpalette([0, 0, 0, 10, 20, 30])
    return image


@pytest.mark.parametrize(
    ("data", "colour"),
    [
        (image_bytes(Image.new("1", (3, 2), 1)), [255] * 3),
        (image_bytes(Image.new("L", (3, 2), 77), "BMP"), [77] * 3),
        (image_bytes(np.full((2, 3), 257 * 100, np.uint16)), [100] * 3),
        (image_bytes(np.full((2, 3), 0.2, np.float32), "TIFF"), [51] * 3),
        (image_bytes(palette(), "GIF"), [10, 20, 30]),
        (image_bytes(palette(), transparency=1), [255] * 3),
        (image_bytes(Image.new("LA", (3, 2), (0, 51))), [204] * 3),
        (image_bytes(Image.new("RGBA", (3, 2), (1, 2, 3, 255)), "WEBP", lossless=True), [1, 2, 3]),
        (image_bytes(Image.new("CMYK", (3, 2), (255, 0, 255, 0)), "JPEG"), [0, 255, 0]),
    ],
    ids=lambda value: str(len(value)),
)
def test_all_modes_become_rgb_whatever_the_name(
    data: bytes, colour: list[int], tmp_path: Path
) -> None:
    pixels = pixels_of(tmp_path, data)
    assert (pixels.dtype, pixels.tolist()) == (np.uint8, [[colour] * 3] * 2)


def test_photographs_are_turned_upright(tmp_path: Path) -> None:
    exif = Image.Exif()
    exif[0x0112] = 6
    stored = pixels_of(tmp_path, image_bytes(NOISE[:8], "JPEG"))
    turned = pixels_of(tmp_path, image_bytes(NOISE[:8], "JPEG", exif=exif))
    assert np.array_equal(turned, np.rot90(stored, -1))


def claiming(side: int) -> bytes:
    """A PNG whose header says that it is so large."""
    data = image_bytes(NOISE)
    header = b"IHDR" + struct.pack(">II", side, side) + data[24:29]
    return data[:12] + header + struct.pack(">I", zlib.crc32(header)) + data[33:]


@pytest.mark.parametrize(
    ("data", "said"),
    [
        (image_bytes(NOISE, "JPEG")[:-300], "truncated"),
        (image_bytes(NOISE)[:-300], "truncated"),
        (b"404: Not Found", "no image"),
        (b"%!PS-Adobe-3.0 EPSF-3.0\n%%BoundingBox: 0 0 1 1\n", "no image"),
        (claiming(9000), "9000 x 9000 pixels"),
        (claiming(60_000), "decompression bomb"),
    ],
    ids=lambda value: str(len(value)),
)
def test_a_broken_image(data: bytes, said: str, tmp_path: Path) -> None:
    (write(tmp_path, "cat/1.png", "cat/2.png", "dog/1.png") / "cat/2.png").write_bytes(data)
    with pytest.raises(InvalidDataset, match=rf"cat/2\.png: .*{said}"):
        index_of(tmp_path)
    index = index_of(tmp_path, on_error="skip")
    assert (index.summary.skipped, index.summary.findings[0].file) == (1, "cat/2.png")
    assert [sample["label"] for sample in samples_of(tmp_path, index)] == [0, 1]
