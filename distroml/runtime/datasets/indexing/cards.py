"""The splits and configurations that the card of a Hugging Face repository gives its files. Pure."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple, NoReturn

import msgspec
import yaml
from msgspec import Struct
from pathspec import GitIgnoreSpec

from distroml.datasets import Parsing
from distroml.errors import UNDECODABLE, InvalidDataset
from distroml.runtime.datasets.formats.splits import all_named
from distroml.text.quantities import first_of

CARD: Final = "README.md"
MAX_CARD_BYTES = 2**21

_FRONT_MATTER: Final = re.compile(r"\s*---\s*\n(.*?)\n---", re.DOTALL)
_MOST_NAMED: Final = 4


class _Files(Struct, frozen=True):
    split: str | int
    path: str | list[str]


class _Config(Struct, frozen=True):
    config_name: str | int = "default"
    data_dir: str | None = None
    data_files: str | list[str | _Files] | dict[str, str | list[str]] | None = None


class _Card(Struct, frozen=True):
    configs: list[_Config] = []


class _Group(NamedTuple):
    config: str
    split: str
    patterns: list[str]


def check(card: bytes, names: Sequence[str], parsing: Parsing) -> list[str]:
    """Warnings about files that the card does not put together.

    Raises:
        InvalidDataset: they are of several of its splits, and ``include`` does not ask for each.
    """
    try:
        groups = list(_groups(card))
        matched = [(one, _matching(one.patterns, names)) for one in groups]
    except (yaml.YAMLError, *UNDECODABLE):
        return [
            f"The splits in {CARD} cannot be read, and are not checked. Choose the files of one with --include."
        ]
    present = [(group, files) for group, files in matched if files]
    listed = {name for _, files in present for name in files}
    splits: dict[str, set[str]] = {}
    configs: dict[str, set[str]] = {}
    for group, files in present:
        splits.setdefault(group.split, set()).update(files)
        configs.setdefault(group.config, set()).update(files)
    if listed and listed not in splits.values() and not _has_includes(splits, parsing):
        _refuse([group for group, _ in present])
    warnings = []
    if listed and listed not in configs.values() and not parsing.include:
        warnings.append(
            f"These files are of several configurations of {CARD} ({first_of(list(configs), _MOST_NAMED)}), which may "
            f"have the same samples. For one of them, give {_includes(present[0][0])}."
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


def _groups(card: bytes) -> Iterator[_Group]:
    front = _FRONT_MATTER.match(card.decode("utf-8-sig", errors="replace"))
    if front is None or "configs" not in front[1]:
        return
    for config in msgspec.convert(yaml.safe_load(front[1]), _Card).configs:
        files = config.data_files or ("**" if config.data_dir else [])
        if isinstance(files, dict):
            files = [_Files(split, path) for split, path in files.items()]
        for one in [files] if isinstance(files, str) else files:
            split, path = ("train", one) if isinstance(one, str) else (one.split, one.path)
            paths = [path] if isinstance(path, str) else path
            patterns = [
                posixpath.normpath(posixpath.join(config.data_dir or "", at)) for at in paths
            ]
            yield _Group(str(config.config_name), str(split), patterns)


def _matching(patterns: list[str], names: Sequence[str]) -> list[str]:
    # A card may have thousands of groups, and most names can be ruled out by how a pattern begins.
    starts = tuple(re.split(r"[*?\[]", pattern)[0] for pattern in patterns)
    spec = GitIgnoreSpec.from_lines(f"/{pattern}" for pattern in patterns)
    return [name for name in names if name.startswith(starts) and spec.match_file(name)]


def _has_includes(splits: dict[str, set[str]], parsing: Parsing) -> bool:
    """Whether for each split an ``include`` has its name, or picks files of no other."""
    listed = set().union(*splits.values())
    specs = (GitIgnoreSpec.from_lines([one.removeprefix("./")]) for one in parsing.include)
    picks = [set(spec.match_files(listed)) for spec in specs]
    return all(
        all_named([split], parsing) or any(picked and picked <= files for picked in picks)
        for split, files in splits.items()
    )


def _refuse(groups: list[_Group]) -> NoReturn:
    groups = sorted(groups, key=lambda one: (not one.split.startswith("train"), one.split))
    splits = first_of(list(dict.fromkeys(one.split for one in groups)), 2 * _MOST_NAMED)
    raise InvalidDataset(
        f"{CARD} says that these files are of several splits ({splits}), which are not mixed unasked. Register each as "
        f"a dataset of its own: give {_includes(groups[0])}. To have them together, give an --include for each."
    )


def _includes(group: _Group) -> str:
    return " ".join(f"--include '{pattern}'" for pattern in group.patterns[:_MOST_NAMED])
