"""Checks a dataset's file names for mixed splits and missing shards."""

from __future__ import annotations

import posixpath
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Final

from distroml.common.text.quantities import first_of
from distroml.errors import InvalidDataset
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.formats import detection, partitions, splits

_MOST_NAMED: Final = 3
_OF_HUB: Final = re.compile(r"(\w+(?:\.\w+)*)-[0-9]{5}-of-[0-9]{5}")
_N_OF_M: Final = re.compile(r"(?<![0-9])([0-9]{1,9})([-_.]?of[-_.]?)([0-9]{1,9})(?![0-9])[^/]*$")
_COUNTER: Final = re.compile(r"(?<![0-9])(0[0-9]{2,8})(?![0-9])([^/]*)$")
_UUID: Final = re.compile(r"-[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_UNFINISHED: Final = re.compile(r"(?:^|/)_temporary/|\.(?:part|crdownload|incomplete)$")


def check_splits(names: Sequence[str], format: str, parsing: Parsing) -> list[str]:
    """Return warnings about files that may belong to different splits, beyond the cases that formats reject.

    Raises:
        InvalidDataset: the files are ``SPLIT-N-of-M`` shards of several splits, and ``include`` does not request each.
    """
    if parsing.split is not None:
        return []
    by_folder: defaultdict[str, set[str]] = defaultdict(set)
    for folder, name in map(posixpath.split, names):
        if match := _OF_HUB.match(name):
            by_folder[folder].add(match[1])
    warnings = []
    for folder, named in by_folder.items():
        if len(named) < 2 or splits.all_named(
            [splits.word_of(split) or split for split in named], parsing
        ):
            continue
        patterns = {split: posixpath.join(folder, f"{split}-*") for split in sorted(named)}
        words = set(map(splits.word_of, named))
        # Hugging Face treats any prefix in data/ as a split. Elsewhere, names like books and wiki may be sources of one
        # corpus.
        if len(words) > 1 or (folder == "data" and words == {""}):
            splits.refuse_several(patterns, parsing)
        warnings.append(
            f"Read as one dataset, though they may be different splits: {first_of(list(patterns.values()), _MOST_NAMED)}. "
            "Choose with --split or --include."
        )
    if warnings or parsing.include:
        return warnings[:1]
    return _beside_a_split(names, format) or _with_joined_words(names)


def _with_joined_words(names: Sequence[str]) -> list[str]:
    firsts = {splits.joined_word_of(name): name for name in reversed(names)}
    named = sorted(name for word, name in firsts.items() if word)
    if len(named) < 2:
        return []
    return [
        f"Read as one dataset, though they may be of different splits: {first_of(named, _MOST_NAMED)}. Choose with "
        "--split or --include."
    ]


def _beside_a_split(names: Sequence[str], format: str) -> list[str]:
    def is_named(name: str) -> bool:
        if format in detection.OF_FOLDERS:  # which have classes such as bullet_train
            return any(map(splits.is_split, name.split("/")[:-1]))
        return bool(splits.word_of(name))

    firsts = {is_named(name): name for name in reversed(names)}
    if len(firsts) < 2:
        return []
    return [
        f"{firsts[True]} is named as a split, and {firsts[False]} is read with it. If that is of another split, choose "
        "with --split or --include."
    ]


def check_complete(
    names: Sequence[str], listed: Sequence[str], format: str, parsing: Parsing
) -> list[str]:
    """Return warnings about missing or duplicate shards. Files dropped by ``include`` or ``exclude`` are not missing.

    Raises:
        InvalidDataset: there are such problems, and ``missing_shards`` is ``refuse``.
    """
    if parsing.missing_shards == "ignore":
        return []
    # In image and audio folders, files are samples and not shards.
    has_shards = format not in detection.OF_FOLDERS
    problems = [*_counted(names, listed), *_gaps(names, listed)] if has_shards else []
    if unfinished := next(filter(_UNFINISHED.search, listed), ""):
        problems.append(f"{unfinished} was left by a writer or a download that has not finished")
    if not problems:
        return []
    warning = f"The files may be incomplete: {first_of(problems, _MOST_NAMED)}."
    if parsing.missing_shards == "refuse":
        raise InvalidDataset(f"{warning} Complete them, or give --missing-shards ignore.")
    return [f"{warning} If that is meant, give --missing-shards ignore."]


def _counted(names: Sequence[str], listed: Sequence[str]) -> Iterator[str]:
    """Yield the problems in shard series like train-00002-of-00004, which may count from 0 or from 1."""
    chosen, present = _by_total(names), _by_total(listed)
    totals: dict[str, str] = {}
    for (start, end, total), own in chosen.items():
        series, numbers = f"{start}*{end}", set(map(int, present[start, end, total]))
        if (other := totals.setdefault(start, series)) != series:
            yield f"{other} and {series} are of two writings, and may have the same samples"
        if len(set(own)) < len(own):
            yield f"some numbers of {series} are there twice"
        first = int(0 not in numbers and total in numbers)
        if missing := _missing(numbers, range(first, first + total), len(own[0])):
            # With neither end there, it is not known which of the two is missing.
            unsure = "" if numbers & {0, total} else ", if they count from 0"
            yield f"{series} has {len(numbers):,} of {total:,} shards (missing{unsure}: {missing})"


def _by_total(names: Iterable[str]) -> dict[tuple[str, str, int], list[str]]:
    series = defaultdict(list)
    for match in filter(None, map(_N_OF_M.search, names)):
        series[match.string[: match.start()], match[2] + match[3], int(match[3])].append(match[1])
    return series


def _gaps(names: Sequence[str], listed: Sequence[str]) -> Iterator[str]:
    """Yield a message for each shard series like shard-000017.tar that has gaps. Its total is unknown."""
    present = _by_counter(listed)
    for start, end, digits in _by_counter(names):
        numbers = present[start, end, digits]
        # Numbers that are far apart are ids or times of day.
        expected = range(min(numbers), max(numbers))
        if 2 * len(numbers) > len(expected) and (missing := _missing(numbers, expected, digits)):
            yield f"the numbers of {start}*{end} have gaps (missing: {missing})"


def _by_counter(names: Iterable[str]) -> dict[tuple[str, str, int], set[int]]:
    series = defaultdict(set)
    for name in names:
        match = _COUNTER.search(_UUID.sub("", name))
        # Gaps are normal in partitions, where only the tasks that had rows wrote a file.
        if match and not _N_OF_M.search(name) and not partitions.values_of(name):
            series[match.string[: match.start()], match[2], len(match[1])].add(int(match[1]))
    return series


def _missing(numbers: set[int], expected: range, digits: int) -> str:
    first = list(islice((number for number in expected if number not in numbers), _MOST_NAMED + 1))
    return ", ".join(f"{number:0{digits}}" for number in first[:_MOST_NAMED]) + ", ..." * (
        len(first) > _MOST_NAMED
    )
