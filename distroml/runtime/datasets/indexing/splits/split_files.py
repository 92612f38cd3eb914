"""Selects files according to ``--split`` and ``--subset``."""

from __future__ import annotations

import posixpath
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from distroml.common.text.quantities import first_of
from distroml.errors import InvalidDataset
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.formats import detection, saved
from distroml.runtime.datasets.indexing import choosing
from distroml.runtime.datasets.indexing.splits import cards, split_names
from distroml.runtime.datasets.indexing.splits.cards import CARD, Config
from distroml.runtime.datasets.indexing.splits.split_names import Splits

_MOST_NAMED: Final = 8
_MOST_FILES: Final = 3
_SPLIT: Final = "parsing.split"
_SUBSET: Final = "parsing.subset"


class Chosen(NamedTuple):
    names: list[str]
    warnings: list[str]


def choose(
    names: Sequence[str],
    listed: Sequence[str],
    card: bytes,
    read: Callable[[str], bytes],
    parsing: Parsing,
) -> Chosen:
    """Select the files in ``names`` that belong to the split and subset given in ``parsing``.

    Args:
        listed: all files, including those that ``include`` and ``exclude`` drop.

    Raises:
        InvalidDataset: the split or subset does not exist, or its files are ambiguous.
    """
    configs = cards.configs_of(card)
    if configs is None:
        raise InvalidDataset(
            f"The configs at the top of {CARD} cannot be read, so its splits are not known. Correct them, or choose "
            "the files with --include instead of --split and --subset."
        )
    config = _config(configs, listed, parsing.subset)
    warnings = []
    if parsing.subset is None and len(configs) > 1:
        warnings.append(
            f"Read as the subset {config.name}, the default of {CARD}. --subset chooses among {_names(configs)}."
        )
    if config.options:
        warnings.append(
            f"Not applied, though {CARD} sets it for {config.name}: {first_of(config.options, _MOST_NAMED)}."
        )
    prefix = f"{config.folder}/" if config.folder else ""
    if config.splits:
        chosen = _declared(config, names, listed, parsing)
    else:
        chosen = [name for name in names if name.startswith(prefix)]
        if chosen and parsing.split is not None:
            inner = [name.removeprefix(prefix) for name in chosen]
            listed_inner = [name.removeprefix(prefix) for name in listed if name.startswith(prefix)]
            of_saved = saved.splits_of(inner, listed_inner, lambda name: read(prefix + name))
            inner, split_warnings = _inferred(parsing.split, inner, listed_inner, of_saved, parsing)
            chosen, warnings = [prefix + name for name in inner], warnings + split_warnings
    if not chosen:
        patterns = [pattern for group in _wanted(config, parsing.split) for pattern in group] or [
            prefix
        ]
        among = " among those that --include and --exclude leave" * (len(names) < len(listed))
        raise InvalidDataset(
            f"{CARD} names {first_of(patterns, _MOST_FILES)}, and there are no such files{among}."
        )
    return Chosen(chosen, warnings)


def own_manifests(manifests: Sequence[str], names: Collection[str]) -> list[str]:
    """Drop the manifests of other splits, keeping among equally named ones the nearest above each file in ``names``."""
    present, nearest = set(manifests), set[str]()
    folders = set(map(posixpath.dirname, names))
    counts = Counter(map(posixpath.basename, manifests))
    for base in (base for base, count in counts.items() if count > 1):
        for folder in folders:
            while folder and posixpath.join(folder, base) not in present:
                folder = posixpath.dirname(folder)
            nearest.add(posixpath.join(folder, base))
    settled = {posixpath.basename(name) for name in nearest & present}
    return [
        name for name in manifests if name in nearest or posixpath.basename(name) not in settled
    ]


def _config(configs: list[Config], listed: Sequence[str], subset: str | None) -> Config:
    known = configs or [Config()]
    if subset is None:
        defaults = [config for config in known if config.is_default or len(known) == 1]
        if len(defaults) == 1:
            return defaults[0]
        raise InvalidDataset(
            f"{CARD} has several subsets ({_names(known)}). Choose one with --subset.",
            field=_SUBSET,
        )
    if matches := [config for config in known if config.name == subset]:
        return matches[-1]
    has = f"{CARD} has {_names(configs)}" if configs else f"no {CARD} at the top names any"
    is_folder = any(name.startswith(f"{subset}/") for name in listed)
    advice = f" For the folder of that name, add /{subset} to the URL instead." * is_folder
    raise InvalidDataset(f"There is no subset {subset!r}: {has}.{advice}", field=_SUBSET)


def _names(configs: list[Config]) -> str:
    return first_of([config.name for config in configs], _MOST_NAMED)


def _wanted(config: Config, split: str | None) -> list[list[str]]:
    return [patterns for name, patterns in config.splits.items() if split in (None, name)]


def _declared(
    config: Config, names: Sequence[str], listed: Sequence[str], parsing: Parsing
) -> list[str]:
    if parsing.split is not None and parsing.split not in config.splits:
        raise _no_split(parsing.split, f"{CARD} gives {config.name}", config.splits)
    patterns = [pattern for group in _wanted(config, parsing.split) for pattern in group]
    if not (parsing.include or parsing.exclude) and (missing := cards.missing(patterns, listed)):
        raise InvalidDataset(
            f"{CARD} lists the file {missing[0]!r}, which is not there. Copy it there, or leave it out: "
            f"--exclude '{missing[0]}'."
        )
    return cards.matching(patterns, names)


def _inferred(
    split: str, names: list[str], listed: list[str], of_saved: Splits, parsing: Parsing
) -> Chosen:
    data = {name for name in names if choosing.may_hold_samples(name, parsing)} or set(names)
    if certain := of_saved or split_names.of_shards(names):
        if split not in certain:
            raise _no_split(split, "the files have", certain)
        return _with_warning(certain[split], certain, data)
    known = split_names.of_words(names, data)
    if split not in known:
        if not data.isdisjoint(own := split_names.named(split, names, known)):
            return _with_warning(own, known, data)
        if known or split != "train":
            raise _no_split(split, "the names of the files show", known)
        _check_not_left_out(split, names, listed, parsing)
        return Chosen(names, ["The names of the files show no splits, so all are read as train."])
    for other in sorted(known.keys() - {split}):
        if shared := data.intersection(known[split], known[other]):
            raise InvalidDataset(
                f"By its name, {min(shared)} is of {split} as well as of {other}. Leave such files out with "
                "--exclude, or choose with --include instead of --split.",
                field=_SPLIT,
            )
    chosen = _with_warning(known[split], known, data)
    if len(unlike := split_names.of_each_word(split, sorted(data.intersection(chosen.names)))) > 1:
        chosen.warnings.append(
            f"Read together as {split}, though their names differ: {first_of(unlike, _MOST_FILES)}. For one of them, "
            "add --include."
        )
    return chosen


def _check_not_left_out(split: str, names: list[str], listed: list[str], parsing: Parsing) -> None:
    """Raise ``InvalidDataset`` if ``split`` has files in ``listed`` that ``include`` and ``exclude`` dropped.

    Call this when the remaining files (``names``) show no split, so that they are not silently read in its place.
    """
    if len(names) == len(listed):
        return
    plain = replace(parsing, include=())
    data = {name for name in listed if choosing.may_hold_samples(name, plain)}
    if own := split_names.of_words(listed, data).get(split):
        raise InvalidDataset(
            f"--include and --exclude leave none of the split {split!r}, which has {first_of(own, _MOST_FILES)}. For "
            "the files that they leave, give no --split.",
            field=_SPLIT,
        )


def _with_warning(chosen: list[str], known: Splits, data: set[str]) -> Chosen:
    kinds = set(map(detection.suffix_of, data.intersection(chosen)))
    unplaced = data.difference(chosen, *known.values())
    if others := sorted(name for name in unplaced if detection.suffix_of(name) in kinds):
        return Chosen(
            chosen, [f"Passed over, as of no known split: {first_of(others, _MOST_FILES)}."]
        )
    return Chosen(chosen, [])


def _no_split(split: str, where: str, known: Collection[str]) -> InvalidDataset:
    has = first_of(sorted(known), _MOST_NAMED) if known else "none. Leave --split out"
    whole = " --split takes one whole split." * any(mark in split for mark in "[+,")
    return InvalidDataset(f"There is no split {split!r}: {where} {has}.{whole}", field=_SPLIT)
