"""What folders of images and of audio share: a file is a sample, and the folder that it is in is its class."""

from __future__ import annotations

from abc import ABC, abstractmethod
from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import count
from typing import Any, BinaryIO, Final

import msgspec
import numpy as np

from distroml.common.text.quantities import counted, first_of
from distroml.errors import InvalidDataset
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.formats import metadata
from distroml.runtime.datasets.formats.interface import (
    Chunk,
    Rows,
    Sample,
    Scanned,
    Selection,
)
from distroml.runtime.datasets.formats.splits import is_split, refuse_mixed_splits
from distroml.runtime.datasets.formats.tally import Broken, Tally, read_exactly, scan_with
from distroml.runtime.datasets.index import Field, Index
from distroml.runtime.datasets.queries.query import SETTING as QUERY

MAX_FILE_BYTES = 2**30
LABEL: Final = "label"
SAMPLING_RATE, CHANNELS = "sampling_rate", "channels"
"""In the notes of audio files."""

_MOST_SPLITS = 4
_MOST_NAMED = 3


class Folder(ABC):
    name: str
    field: str
    """That holds the contents of a file."""
    options: tuple[str, ...] = metadata.OPTIONS

    def settings_of(self, parsing: Parsing) -> dict[str, Any]:
        return {}

    @abstractmethod
    def fields_of(self, settings: dict[str, Any]) -> tuple[Field, ...]:
        """Those of ``sample_of``."""

    @abstractmethod
    def checked(self, data: bytes) -> dict[str, Any]:
        """The note of a file. Raises ``Broken``."""

    @abstractmethod
    def sample_of(self, chunk: Chunk) -> Sample: ...

    def select(
        self, names: Sequence[str], read: Callable[[str], bytes], parsing: Parsing
    ) -> Selection:
        classes, level, loose = classes_in(names, parsing)
        if loose and classes:
            raise InvalidDataset(
                f"The {self.field} {loose!r} has no class, while others are in folders such as {classes[0]!r}. Move it "
                "into the folder of its class, or leave it out with --exclude."
            )
        settings = {"classes": classes, "class_level": level}
        return Selection(list(names), settings | self.settings_of(parsing))

    def scan(
        self, name: str, stream: BinaryIO, parsing: Parsing, settings: dict[str, Any]
    ) -> Scanned:
        found = scan_with(partial(self._walk, stream), name, stream, parsing)
        found.fields, own = self.fields_of(settings), self.settings_for(name, settings)
        if LABEL in own:
            found.note[LABEL] = own[LABEL]
        return found

    def settings_for(self, name: str, settings: dict[str, Any]) -> dict[str, Any]:
        """A new class matters only to the files whose label it changes, and metadata matter to none."""
        others = _plain(settings)
        classes, level = others.pop("classes"), others.pop("class_level")
        # A filter may name any class, and with metadata the scan leaves it to the plan.
        if QUERY in settings:
            others |= {"classes": classes, metadata.SETTING: metadata.SETTING in settings}
        return others | ({LABEL: bisect_left(classes, name.split("/")[level])} if classes else {})

    def settle(
        self, settings: dict[str, Any], fields: dict[tuple[Field, ...], str]
    ) -> tuple[tuple[Field, ...], dict[str, Any]]:
        kept = {key: one for key, one in _plain(settings).items() if key != "class_level"}
        label = (Field(LABEL, "int64"),) if kept["classes"] else ()
        return (*self.fields_of(settings), *label), kept

    def decode(self, chunk: Chunk) -> Rows:
        own = (one.name for one in self.fields_of(chunk.settings))
        is_wanted = chunk.wanted is None or not chunk.wanted.isdisjoint(own)
        return _File(chunk, self.sample_of if is_wanted else lambda chunk: {})

    def _walk(self, stream: BinaryIO, tally: Tally, size_bytes: int) -> None:
        if size_bytes > MAX_FILE_BYTES:
            raise Broken(f"it has {size_bytes:,} bytes, and the limit is {MAX_FILE_BYTES:,}")
        data = read_exactly(stream, 0, size_bytes)
        tally.found.note = self.checked(data)
        tally.keep([size_bytes])
        tally.cut(0, data)


class _File:
    """A sample for each of its rows of metadata, or else one."""

    def __init__(self, chunk: Chunk, sample_of: Callable[[Chunk], Sample]) -> None:
        self._chunk, self._sample_of = chunk, sample_of
        self._label = {LABEL: chunk.note[LABEL]} if LABEL in chunk.note else {}
        self._metadata = metadata.rows_of(chunk)
        self.size_bytes = len(chunk.data)

    def __getitem__(self, row: int, /) -> Sample:
        return self._sample_of(self._chunk) | self._label | self._metadata(row)


def with_metadata(classes: list[str], level: int) -> dict[str, Any]:
    """The settings of a plan. They lie apart so that a node that knows no metadata fails, and makes no version without them."""
    return {metadata.SETTING: {"classes": classes, "class_level": level}}


def _plain(settings: dict[str, Any]) -> dict[str, Any]:
    others = {key: one for key, one in settings.items() if key != metadata.SETTING}
    return {**settings.get(metadata.SETTING, {}), **others}


def completed(index: Index, rows: metadata.Metadata | None) -> Index:
    """The index of any format, with what no scan of a single image or audio file knows."""
    if index.summary.format == "audio":
        warnings = (*_unlike_audio(index), *index.summary.warnings)
        index = replace(index, summary=msgspec.structs.replace(index.summary, warnings=warnings))
    return metadata.joined(index, rows) if rows else index


def _unlike_audio(index: Index) -> list[str]:
    """The warnings about files that differ in what models take for granted."""
    warnings = []
    files = np.unique(index.chunks["file"])
    for key, what, unit in (
        (SAMPLING_RATE, "sampling rates", " Hz"),
        (CHANNELS, "numbers of channels", ""),
    ):
        values = np.array([note.get(key, 0) for note in index.notes])[index.files["note"][files]]
        found = [
            f"{value}{unit} ({counted(int(number), 'file')}, first {index.names[files[first]]})"
            for value, first, number in zip(
                *np.unique(values, return_index=True, return_counts=True), strict=True
            )
        ]
        if len(found) > 1:
            warnings.append(
                f"The files have different {what}: {first_of(found, _MOST_NAMED)}. Samples keep theirs; a transform can make them alike."
            )
    return warnings


def classes_in(names: Sequence[str], parsing: Parsing) -> tuple[list[str], int, str]:
    """The classes, how many folders lie above theirs, and a file that is in none of them, if there is one."""
    folders = {tuple(name.split("/")[:-1]): name for name in reversed(names)}
    level = _level_of_classes(list(folders), parsing)
    loose = [name for folder, name in folders.items() if len(folder) <= level]
    classes = sorted({folder[level] for folder in folders if len(folder) > level})
    return classes, level, min(loose, default="")


def _level_of_classes(folders: list[tuple[str, ...]], parsing: Parsing) -> int:
    """How many folders lie above those that name classes: those that all files share, and those of splits."""
    if len(folders) <= 1:
        only = folders[0] if folders else ()
        is_class = (
            only and not is_split(only[-1]) and only[-1] not in (parsing.split, parsing.subset)
        )
        return len(only) - 1 if is_class else len(only)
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
