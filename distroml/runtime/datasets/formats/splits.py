"""Prevents training and test files from being registered as one dataset by accident."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable

from distroml.errors import InvalidDataset
from distroml.model.datasets.dataset import Parsing

_WORDS = "train|training|test|testing|val|valid|validation|dev|eval"
_SPLIT_WORD = re.compile(rf"(?<![a-z])(?:{_WORDS})(?![a-z])", re.IGNORECASE)
_SPLIT_NAME = re.compile(rf"(?:{_WORDS})[-_]?\d*", re.IGNORECASE)
_JOINED_WORD = re.compile(
    rf"(?<![a-z])({_WORDS})(?:set|data|dataset|split)(?![a-z])", re.IGNORECASE
)


def is_split(folder: str) -> bool:
    """Return whether a folder name is purely a split name: ``val2017`` is, but ``test_tube`` is not."""
    return _SPLIT_NAME.fullmatch(folder) is not None


def word_of(name: str) -> str:
    """Return the last split word in a path, such as ``train`` or ``val``, or an empty string."""
    return "".join(_SPLIT_WORD.findall(name)[-1:]).lower()


def joined_word_of(name: str) -> str:
    """Return the split word in a compound name such as ``trainset`` or ``TestData``, or an empty string."""
    return "".join(_JOINED_WORD.findall(name)[-1:]).lower()


def refuse_mixed_splits(names: Iterable[str], parsing: Parsing) -> int:
    """Return the number of splits that the paths name.

    Raises ``InvalidDataset`` if there are several, unless ``split`` or ``include`` requests them.
    """
    patterns: dict[str, str] = {}
    for name in names:
        # The last word decides: train_test_data/val/0.tar is for validation.
        for match in list(_SPLIT_WORD.finditer(name))[-1:]:
            folder, slash, _ = name[match.end() :].partition("/")
            pattern = name[: match.end()] + (f"{folder}/" if slash else "*")
            patterns.setdefault(match[0].lower(), pattern)
    refuse_several(patterns, parsing)
    return len(patterns)


def refuse_several(patterns: dict[str, str], parsing: Parsing) -> None:
    """Raise ``InvalidDataset`` for several unrequested splits. ``patterns`` maps each split to its file pattern."""
    if len(patterns) < 2 or all_named(patterns, parsing):
        return
    splits = sorted(patterns, key=lambda split: (not split.startswith("train"), split))
    pattern = patterns[splits[0]]
    by_url = f", or add /{pattern.rstrip('/')} to the URL" if pattern.endswith("/") else ""
    raise InvalidDataset(
        f"These files are of several splits ({', '.join(splits)}), which are not mixed by default. Register each as a "
        f"dataset of its own: give --split {splits[0]} or --include '{pattern}'{by_url}. To have them together, give an "
        "--include for each."
    )


def all_named(splits: Collection[str], parsing: Parsing) -> bool:
    """Return whether the user chose the splits explicitly, by setting ``split`` or naming each in ``include``."""
    if parsing.split is not None:  # a card may put train.csv and dev.csv into one split
        return True
    included = " ".join(parsing.include).lower()
    return all(split.lower() in included for split in splits)
