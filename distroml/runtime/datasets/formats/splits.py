"""Training and test data side by side, which must never become one dataset by accident. Pure."""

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
    """Whether a name is that of a split and nothing else: ``val2017`` is, ``test_tube`` is not."""
    return _SPLIT_NAME.fullmatch(folder) is not None


def word_of(name: str) -> str:
    """The split that a path names with one of the usual words; empty if none."""
    return "".join(_SPLIT_WORD.findall(name)[-1:]).lower()


def joined_word_of(name: str) -> str:
    """The same for names such as ``trainset`` and ``TestData``."""
    return "".join(_JOINED_WORD.findall(name)[-1:]).lower()


def refuse_mixed_splits(names: Iterable[str], parsing: Parsing) -> int:
    """Refuse files whose paths name different splits, unless ``split`` or ``include`` asks for them. Returns how many there are."""
    patterns: dict[str, str] = {}
    for name in names:
        # The last word decides: train_test_data/val/0.tar is for validation.
        for found in list(_SPLIT_WORD.finditer(name))[-1:]:
            folder, slash, _ = name[found.end() :].partition("/")
            pattern = name[: found.end()] + (f"{folder}/" if slash else "*")
            patterns.setdefault(found[0].lower(), pattern)
    refuse_several(patterns, parsing)
    return len(patterns)


def refuse_several(patterns: dict[str, str], parsing: Parsing) -> None:
    """The same for splits that are known by name, each with the pattern that picks its files."""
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
    if parsing.split is not None:  # a card may put train.csv and dev.csv into one split
        return True
    asked = " ".join(parsing.include).lower()
    return all(split.lower() in asked for split in splits)
