"""Parses the splits and configurations declared in a Hugging Face dataset card."""

from __future__ import annotations

import fnmatch
import posixpath
import re
from collections.abc import Sequence
from typing import Any, Final, NamedTuple, NoReturn

import yaml
from msgspec import Struct
from pathspec import GitIgnoreSpec

from distroml.common.decoders import convert
from distroml.common.text.quantities import first_of
from distroml.errors import UNDECODABLE, InvalidDataset
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.formats.splits import all_named

CARD: Final = "README.md"
MAX_CARD_BYTES = 2**21

_FRONT_MATTER: Final = re.compile(r"\s*---\s*\n(.*?)\n---", re.DOTALL)
_MOST_NAMED: Final = 4
_WILDCARD: Final = re.compile(r"[*?\[]")
_NO_OPTIONS: Final = ("config_name", "data_dir", "data_files", "default", "description", "version")


class _Files(Struct, frozen=True):
    split: str | int
    path: str | list[str]


class _Config(Struct, frozen=True):
    config_name: str | int | float = "default"
    default: bool | None = None
    data_dir: str | None = None
    data_files: str | list[str | _Files] | dict[str, str | list[str]] | None = None


class _Card(Struct, frozen=True):
    configs: list[dict[str, Any]] | None = None


class Config(Struct, frozen=True, kw_only=True):
    """One configuration (subset) declared in a dataset card."""

    name: str = "default"
    is_default: bool = True
    folder: str = ""
    splits: dict[str, list[str]] = {}
    """The file patterns of each split, relative to the root. If empty, the file names in ``folder`` decide."""
    options: tuple[str, ...] = ()
    """The names of the configuration's reader options for ``datasets``, such as ``sep``."""


class _Group(NamedTuple):
    config: str
    split: str
    patterns: list[str]


def check(card: bytes, names: Sequence[str], parsing: Parsing) -> list[str]:
    """Return warnings about files that the dataset card does not assign to one configuration and split.

    Raises:
        InvalidDataset: the files belong to several splits, and ``include`` does not request each.
    """
    if (known := configs_of(card)) is None:
        return [
            f"The splits in {CARD} cannot be read, and are not checked. Choose the files of one with --include."
        ]
    groups = [
        _Group(config.name, split, patterns)
        for config in known
        if parsing.subset in (None, config.name)
        for split, patterns in (config.splits or _all_in(config.folder)).items()
    ]
    matched = [(group, matching(group.patterns, names)) for group in groups]
    present = [(group, files) for group, files in matched if files]
    listed = {name for _, files in present for name in files}
    splits: dict[str, set[str]] = {}
    configs: dict[str, set[str]] = {}
    for group, files in present:
        splits.setdefault(group.split, set()).update(files)
        configs.setdefault(group.config, set()).update(files)
    if listed and listed not in splits.values() and not _has_includes(splits, parsing):
        _refuse([group for group, _ in present], names_subset=len(known) > 1)
    warnings = []
    if listed and listed not in configs.values() and not parsing.include:
        warnings.append(
            f"These files are of several configurations of {CARD} ({first_of(list(configs), _MOST_NAMED)}), which may "
            f"have the same samples. For one of them, give --subset {present[0][0].config}, or {_includes(present[0][0])}."
        )
    if (
        listed
        and not parsing.include
        and (others := [name for name in names if name not in listed])
    ):
        warnings.append(
            f"Read, though in no split of {CARD}: {first_of(others, _MOST_NAMED)}. Leave them out with --exclude."
        )
    return warnings


def configs_of(card: bytes) -> list[Config] | None:
    """Parse the configurations in a dataset card's front matter, or return None if they are invalid."""
    front = _FRONT_MATTER.match(card.decode("utf-8-sig", errors="replace"))
    if front is None or "configs" not in front[1]:
        return []
    try:
        return list(map(_config, convert(yaml.safe_load(front[1]), _Card).configs or ()))
    except (yaml.YAMLError, *UNDECODABLE):
        return None


def _config(written: dict[str, Any]) -> Config:
    config = convert(written, _Config)
    name, folder = str(config.config_name), posixpath.normpath(config.data_dir or ".")
    files = config.data_files or []
    if isinstance(files, dict):
        files = [_Files(split, path) for split, path in files.items()]
    splits: dict[str, list[str]] = {}
    for entry in [files] if isinstance(files, str) else files:
        split, path = ("train", entry) if isinstance(entry, str) else (str(entry.split), entry.path)
        paths = [path] if isinstance(path, str) else path
        splits.setdefault(split, []).extend(
            posixpath.normpath(posixpath.join(folder, at)) for at in paths
        )
    return Config(
        name=name,
        is_default=name == "default" or bool(config.default),
        folder="" if folder == "." else folder,
        splits=splits,
        options=tuple(key for key in written if key not in _NO_OPTIONS),
    )


def _all_in(folder: str) -> dict[str, list[str]]:
    return {"train": [f"{folder}/**"]} if folder else {}


def matching(patterns: Sequence[str], names: Sequence[str]) -> list[str]:
    """Return the names that match any of the glob patterns.

    As in fsspec, only ``**`` descends into folders. A pattern without wildcards also matches the contents of that
    folder.
    """
    plain = {pattern for pattern in patterns if not _WILDCARD.search(pattern)}
    folders = tuple(f"{pattern}/" for pattern in plain)
    wild = [pattern for pattern in patterns if pattern not in plain]
    # A card may have thousands of groups, and most names can be ruled out by how a pattern begins.
    starts = tuple(_WILDCARD.split(pattern)[0] for pattern in wild)
    globs = [pattern.split("/") for pattern in wild]
    return [
        name
        for name in names
        if name in plain
        or name.startswith(folders)
        or (name.startswith(starts) and any(_fits(glob, name.split("/")) for glob in globs))
    ]


def missing(patterns: Sequence[str], names: Sequence[str]) -> list[str]:
    """Return the first few wildcard-free patterns that match no file."""
    absent = sorted(
        {pattern for pattern in patterns if not _WILDCARD.search(pattern)}.difference(names)
    )
    return [pattern for pattern in absent[:_MOST_NAMED] if not matching([pattern], names)]


def _fits(glob: list[str], parts: list[str]) -> bool:
    reached = {0}  # how many parts of the name the pattern so far can stand for
    for number, piece in enumerate(glob, 1):
        if "**" in piece and reached:
            reached = set(range(min(reached), len(parts)))
        if piece != "**" or number == len(glob):
            reached = {
                at + 1
                for at in reached
                if at < len(parts) and fnmatch.fnmatchcase(parts[at], piece)
            }
    return len(parts) in reached


def _has_includes(splits: dict[str, set[str]], parsing: Parsing) -> bool:
    """Return whether each split has an ``include`` pattern that names it or that matches only its files."""
    listed = set().union(*splits.values())
    specs = (GitIgnoreSpec.from_lines([pattern.removeprefix("./")]) for pattern in parsing.include)
    picks = [set(spec.match_files(listed)) for spec in specs]
    return all(
        all_named([split], parsing) or any(picked and picked <= files for picked in picks)
        for split, files in splits.items()
    )


def _refuse(groups: list[_Group], *, names_subset: bool) -> NoReturn:
    groups = sorted(groups, key=lambda group: (not group.split.startswith("train"), group.split))
    splits = first_of(list(dict.fromkeys(group.split for group in groups)), 2 * _MOST_NAMED)
    subset = f"--subset {groups[0].config} " * names_subset
    raise InvalidDataset(
        f"{CARD} says that these files are of several splits ({splits}), which are not mixed by default. Register each as "
        f"a dataset of its own: give {subset}--split {groups[0].split}, or {_includes(groups[0])}. To have them "
        "together, give an --include for each."
    )


def _includes(group: _Group) -> str:
    return " ".join(f"--include '{pattern}'" for pattern in group.patterns[:_MOST_NAMED])
