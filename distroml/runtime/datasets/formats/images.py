"""Folders of images: a file is a sample, and the folder that it is in is its class."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Sequence
from functools import partial
from itertools import count
from typing import Any, BinaryIO

from distroml.datasets import Parsing
from distroml.errors import InvalidDataset
from distroml.runtime.datasets.formats import pictures
from distroml.runtime.datasets.formats.interface import (
    Chunk,
    Format,
    Rows,
    Sample,
    Scanned,
    Selection,
)
from distroml.runtime.datasets.formats.splits import is_split, refuse_mixed_splits
from distroml.runtime.datasets.formats.tally import Broken, Tally, read_exactly, scan_with
from distroml.runtime.datasets.index import Field

MAX_FILE_BYTES = 2**30
_MOST_SPLITS = 4


class Images:
    name = "images"
    options: tuple[str, ...] = ()

    def select(
        self, names: Sequence[str], read: Callable[[str], bytes], parsing: Parsing
    ) -> Selection:
        folders = {tuple(name.split("/")[:-1]): name for name in reversed(names)}
        level = _level_of_classes(list(folders), parsing)
        loose = [name for folder, name in folders.items() if len(folder) <= level]
        classes = sorted({folder[level] for folder in folders if len(folder) > level})
        if loose and classes:
            raise InvalidDataset(
                f"The image {min(loose)!r} has no class, while others are in folders such as {classes[0]!r}. Move it "
                "into the folder of its class, or leave it out with --exclude."
            )
        return Selection(list(names), {"classes": classes, "class_level": level})

    def scan(
        self, name: str, stream: BinaryIO, parsing: Parsing, settings: dict[str, Any]
    ) -> Scanned:
        found = scan_with(partial(_walk, stream), name, stream, parsing)
        if found.cuts and settings["classes"]:
            own = name.split("/")[settings["class_level"]]
            found.note["label"] = bisect_left(settings["classes"], own)
        return found

    def settle(
        self, settings: dict[str, Any], fields: dict[tuple[Field, ...], str]
    ) -> tuple[tuple[Field, ...], dict[str, Any]]:
        label = (Field("label", "int64"),) if settings["classes"] else ()
        kept = {key: one for key, one in settings.items() if key != "class_level"}
        return (Field("image", "image"), *label), kept

    def decode(self, chunk: Chunk) -> Rows:
        return _Image(chunk.data, chunk.note)


class _Image:
    def __init__(self, data: bytes, note: dict[str, Any]) -> None:
        self._data, self._note = data, note
        self.size_bytes = len(data)

    def __getitem__(self, row: int, /) -> Sample:
        return {"image": pictures.pixels_of(self._data), **self._note}


def _level_of_classes(folders: list[tuple[str, ...]], parsing: Parsing) -> int:
    """How many folders lie above those that name classes: those that all images share, and those of splits."""
    if len(folders) <= 1:
        only = folders[0] if folders else ()
        return len(only) - 1 if only and not is_split(only[-1]) else len(only)
    level = next(at for at in count() if len({folder[: at + 1] for folder in folders}) > 1)
    tops = {folder[: level + 1] for folder in folders if len(folder) > level}
    # ImageNet has the classes bullet_train and test_tube, so a name like seg_train counts only above other folders.
    named = {top for top in tops if is_split(top[-1])}
    if len(tops) <= _MOST_SPLITS and min(map(len, folders)) > level + 1:
        named = tops
    if refuse_mixed_splits(_paths(named), parsing) > 1:
        return level + 1
    below = {
        one[: at + 1] for one in folders for at in range(level + 1, len(one)) if is_split(one[at])
    }
    refuse_mixed_splits(_paths(below), parsing)
    return level


def _paths(folders: set[tuple[str, ...]]) -> list[str]:
    return sorted(f"{'/'.join(folder)}/" for folder in folders)


def _walk(stream: BinaryIO, tally: Tally, size_bytes: int) -> None:
    if size_bytes > MAX_FILE_BYTES:
        raise Broken(
            f"it has {size_bytes:,} bytes, and the limit of an image is {MAX_FILE_BYTES:,}"
        )
    data = read_exactly(stream, 0, size_bytes)
    pictures.check(data)
    tally.keep([size_bytes])
    tally.cut(0, data)
    tally.found.fields = (Field("image", "image"),)


FORMAT: Format = Images()
