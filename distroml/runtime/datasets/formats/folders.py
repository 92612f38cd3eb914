"""Common code for image and audio folders, where each file is a sample and its folder is its class."""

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
"""Keys of the metadata that the index stores for each audio file."""

_MOST_SPLITS = 4
_MOST_NAMED = 3


class Folder(ABC):
    """The base class of formats in which each file is a sample, labeled by its folder."""

    name: str
    field: str
    """The name of the sample field that holds a file's contents."""
    options: tuple[str, ...] = metadata.OPTIONS

    def settings_of(self, parsing: Parsing) -> dict[str, Any]:
        return {}

    @abstractmethod
    def fields_of(self, settings: dict[str, Any]) -> tuple[Field, ...]:
        """Return the fields of the samples that ``sample_of`` produces."""

    @abstractmethod
    def checked(self, data: bytes) -> dict[str, Any]:
        """Validate a file's contents and return the metadata to store for it in the index, or raise ``Broken``."""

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
        scanned = scan_with(partial(self._walk, stream), name, stream, parsing)
        scanned.fields, file_settings = self.fields_of(settings), self.settings_for(name, settings)
        if LABEL in file_settings:
            scanned.note[LABEL] = file_settings[LABEL]
        return scanned

    def settings_for(self, name: str, settings: dict[str, Any]) -> dict[str, Any]:
        """Return the settings that the scan of one file depends on.

        A new class affects only the files whose label it changes, and the contents of metadata tables affect none.
        """
        others = _plain(settings)
        classes, level = others.pop("classes"), others.pop("class_level")
        # A filter may name any class. With metadata tables, the filter runs during planning instead of the scan.
        if QUERY in settings:
            others |= {"classes": classes, metadata.SETTING: metadata.SETTING in settings}
        return others | ({LABEL: bisect_left(classes, name.split("/")[level])} if classes else {})

    def settle(
        self, settings: dict[str, Any], fields: dict[tuple[Field, ...], str]
    ) -> tuple[tuple[Field, ...], dict[str, Any]]:
        final_settings = {
            key: value for key, value in _plain(settings).items() if key != "class_level"
        }
        label = (Field(LABEL, "int64"),) if final_settings["classes"] else ()
        return (*self.fields_of(settings), *label), final_settings

    def decode(self, chunk: Chunk) -> Rows:
        file_fields = (field.name for field in self.fields_of(chunk.settings))
        is_wanted = chunk.wanted is None or not chunk.wanted.isdisjoint(file_fields)
        return _File(chunk, self.sample_of if is_wanted else lambda chunk: {})

    def _walk(self, stream: BinaryIO, tally: Tally, size_bytes: int) -> None:
        if size_bytes > MAX_FILE_BYTES:
            raise Broken(f"it has {size_bytes:,} bytes, and the limit is {MAX_FILE_BYTES:,}")
        data = read_exactly(stream, 0, size_bytes)
        tally.found.note = self.checked(data)
        tally.keep([size_bytes])
        tally.cut(0, data)


class _File:
    """The samples of one image or audio file: one per metadata row, or a single one without metadata."""

    def __init__(self, chunk: Chunk, sample_of: Callable[[Chunk], Sample]) -> None:
        self._chunk, self._sample_of = chunk, sample_of
        self._label = {LABEL: chunk.note[LABEL]} if LABEL in chunk.note else {}
        self._metadata = metadata.rows_of(chunk)
        self.size_bytes = len(chunk.data)

    def __getitem__(self, row: int, /) -> Sample:
        return self._sample_of(self._chunk) | self._label | self._metadata(row)


def with_metadata(classes: list[str], level: int) -> dict[str, Any]:
    """Return the indexing settings for a folder with metadata tables, whose class folders are at depth ``level``.

    They are nested so that an older node without metadata support fails instead of creating a version without the
    metadata.
    """
    return {metadata.SETTING: {"classes": classes, "class_level": level}}


def _plain(settings: dict[str, Any]) -> dict[str, Any]:
    others = {key: value for key, value in settings.items() if key != metadata.SETTING}
    return {**settings.get(metadata.SETTING, {}), **others}


def completed(index: Index, rows: metadata.Metadata | None) -> Index:
    """Add to an index what single-file scans cannot know: metadata rows and warnings about inconsistent audio."""
    if index.summary.format == "audio":
        warnings = (*_unlike_audio(index), *index.summary.warnings)
        index = replace(index, summary=msgspec.structs.replace(index.summary, warnings=warnings))
    return metadata.joined(index, rows) if rows else index


def _unlike_audio(index: Index) -> list[str]:
    """Return warnings if the audio files differ in sampling rate or number of channels."""
    warnings = []
    files = np.unique(index.chunks["file"])
    for key, what, unit in (
        (SAMPLING_RATE, "sampling rates", " Hz"),
        (CHANNELS, "numbers of channels", ""),
    ):
        values = np.array([note.get(key, 0) for note in index.notes])[index.files["note"][files]]
        variants = [
            f"{value}{unit} ({counted(int(number), 'file')}, first {index.names[files[first]]})"
            for value, first, number in zip(
                *np.unique(values, return_index=True, return_counts=True), strict=True
            )
        ]
        if len(variants) > 1:
            warnings.append(
                f"The files have different {what}: {first_of(variants, _MOST_NAMED)}. Samples keep theirs; a transform can make them alike."
            )
    return warnings


def classes_in(names: Sequence[str], parsing: Parsing) -> tuple[list[str], int, str]:
    """Return the class names, the depth of the class folders, and a file without a class (or an empty string)."""
    folders = {tuple(name.split("/")[:-1]): name for name in reversed(names)}
    level = _level_of_classes(list(folders), parsing)
    loose = [name for folder, name in folders.items() if len(folder) <= level]
    classes = sorted({folder[level] for folder in folders if len(folder) > level})
    return classes, level, min(loose, default="")


def _level_of_classes(folders: list[tuple[str, ...]], parsing: Parsing) -> int:
    """Return the depth of the class folders, which lie below the common parent folders and any split folders."""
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
        folder[: at + 1]
        for folder in folders
        for at in range(level + 1, len(folder))
        if is_split(folder[at])
    }
    refuse_mixed_splits(_paths(below), parsing)
    return level


def _paths(folders: set[tuple[str, ...]]) -> list[str]:
    return sorted(f"{'/'.join(folder)}/" for folder in folders)
