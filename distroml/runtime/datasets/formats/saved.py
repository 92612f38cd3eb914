"""Finds the data files in a folder written by Hugging Face's ``save_to_disk``, or in its dataset cache."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable, Sequence

from msgspec import Struct, field

from distroml.errors import InvalidDataset
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.formats.choosing import side_file, without
from distroml.runtime.datasets.formats.splits import refuse_several

_STATE, _INFO, _SPLITS = "state.json", "dataset_info.json", "dataset_dict.json"
_CACHE = re.compile(r"cache-[0-9a-f]+(?:_\d+_of_\d+)?\.arrow")
"""Matches the cache files that ``map``, ``filter`` and ``shuffle`` leave beside the data."""


class _DataFile(Struct, frozen=True):
    filename: str


class _State(Struct, frozen=True):
    files: list[_DataFile] | None = field(name="_data_files", default=None)
    indices: list[_DataFile] | None = field(name="_indices_data_files", default=None)


class _Splits(Struct, frozen=True):
    splits: list[str]


def data_files(names: Sequence[str], read: Callable[[str], bytes], parsing: Parsing) -> list[str]:
    """Select the Arrow files that hold samples, using the Hugging Face manifests among ``names``."""
    by_folder: dict[str, list[str]] = {}
    for name in without(names, _STATE, _INFO, _SPLITS):
        by_folder.setdefault(posixpath.dirname(name), []).append(name)
    for name in (name for name in names if posixpath.basename(name) == _SPLITS):
        splits = side_file(read, name, _Splits).splits
        folders = {split: posixpath.join(posixpath.dirname(name), split) for split in splits}
        refuse_several(
            {split: f"{at}/" for split, at in folders.items() if at in by_folder}, parsing
        )
    present, chosen = set(names), []
    for folder, files in by_folder.items():
        state = posixpath.join(folder, _STATE)
        listed = _listed(state, read) if state in present else None
        if listed is not None:
            chosen += _those_present(state, listed, present, parsing)
        elif posixpath.join(folder, _INFO) in present:
            chosen += [name for name in files if not _CACHE.fullmatch(posixpath.basename(name))]
        else:
            chosen += files
    return chosen


def splits_of(
    names: Sequence[str], listed: Sequence[str], read: Callable[[str], bytes]
) -> dict[str, list[str]]:
    """Group ``names`` by split, according to the saved ``DatasetDict`` manifests among the ``listed`` files."""
    split_of = {
        posixpath.join(posixpath.dirname(name), split): split
        for name in listed
        if posixpath.basename(name) == _SPLITS
        for split in side_file(read, name, _Splits).splits
    }
    by_split: dict[str, list[str]] = {}
    for name in names:
        if split := split_of.get(posixpath.dirname(name)):
            by_split.setdefault(split, []).append(name)
    return by_split


def _listed(name: str, read: Callable[[str], bytes]) -> list[str] | None:
    state = side_file(read, name, _State)
    if state.indices:
        raise InvalidDataset(
            f"{name} says that only some rows count, as early versions of Hugging Face's datasets wrote it. Load the "
            "dataset and save it again."
        )
    if state.files is None:
        return None
    return [posixpath.join(posixpath.dirname(name), file.filename) for file in state.files]


def _those_present(state: str, listed: list[str], present: set[str], parsing: Parsing) -> list[str]:
    missing = [name for name in listed if name not in present]
    if missing and not (parsing.include or parsing.exclude):
        raise InvalidDataset(
            f"{state} lists the file {missing[0]!r}, which is not there. Copy it there, or leave it out: "
            f"--exclude '{missing[0]}'."
        )
    return [name for name in listed if name in present]
