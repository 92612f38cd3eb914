"""Infers splits from file names, following the conventions of Hugging Face's ``datasets``.

That library puts a file into every split whose word appears in its path, so it also trains on ``val/bullet_train/``.
Here the stronger evidence wins, and an ambiguous file is never selected silently.
"""

from __future__ import annotations

import posixpath
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence, Set
from functools import lru_cache
from typing import Final

from distroml.runtime.datasets.formats import detection, splits

Splits = dict[str, list[str]]
"""The names of files, by split."""

_SPLIT_OF_WORD: Final = {
    **dict.fromkeys(("train", "training"), "train"),
    **dict.fromkeys(("validation", "valid", "dev", "val"), "validation"),
    **dict.fromkeys(("test", "testing", "eval", "evaluation"), "test"),
}
_BETWEEN_WORDS: Final = re.compile(r"[-._ 0-9]+")
_SHARD: Final = re.compile(r"\Adata/([^/]+)-[0-9]{5}-of-[0-9]{5}[^/]*\.[^/]*\Z")


def of_shards(names: Iterable[str]) -> Splits:
    """Group files named ``data/SPLIT-00000-of-00004.parquet``, as written by ``push_to_hub``, by any ``SPLIT``."""
    return _grouped(names, lambda name: _SHARD.findall(name))


def of_words(names: Sequence[str], data: Set[str]) -> Splits:
    """Group files into train, validation and test by the words in their paths. A file may be in several splits.

    Folder names are tried first, then file names, then other spellings.

    Args:
        data: the data files among ``names``. Other files, such as ``train.py``, do not create a split.
    """
    for splits_of in (_by_folders, _by_file, _by_any_spelling):
        by_split = _grouped(names, splits_of)
        if by_split := {
            split: files for split, files in by_split.items() if not data.isdisjoint(files)
        }:
            return by_split
    return {}


def named(split: str, names: Iterable[str], known: Splits) -> list[str]:
    """Return the files whose paths contain a split name that is not in ``known``, such as ``holdout`` or ``val``."""
    end = "a-z0-9" if split[-1].isdigit() else "a-z"
    word = re.compile(rf"(?<![a-z0-9]){re.escape(split)}(?![{end}])", re.IGNORECASE)
    canonical = _SPLIT_OF_WORD.get(split.lower())
    taken = {
        name for other, files in known.items() if canonical not in (None, other) for name in files
    }
    return [name for name in names if name not in taken and word.search(name)]


def of_each_word(split: str, names: Sequence[str]) -> list[str]:
    """Return the first file for each synonym of ``split`` in use, such as ``dev`` and ``validation``."""
    firsts = {splits.word_of(name): name for name in reversed(names)}
    return sorted(name for word, name in firsts.items() if _SPLIT_OF_WORD.get(word) == split)


def _grouped(names: Iterable[str], splits_of: Callable[[str], Iterable[str]]) -> Splits:
    by_split = defaultdict(list)
    for name in names:
        for split in sorted(splits_of(name)):
            by_split[split].append(name)
    return dict(by_split)


def _by_folders(name: str) -> frozenset[str]:
    folder = posixpath.dirname(name)
    above, last = posixpath.split(folder)
    # CIFAR-100, Pascal VOC and COCO have a class that is called train.
    if last == "train" and _of_folder(above)[0] and detection.by_name(name) in detection.OF_FOLDERS:
        folder = above
    exact, loose = _of_folder(folder)
    if len(exact) == 1 or not loose:
        return exact
    of_folders, own = exact or loose, _by_file(name)
    return of_folders & own or of_folders | own


@lru_cache(maxsize=1024)
def _of_folder(path: str) -> tuple[frozenset[str], frozenset[str]]:
    """Return the splits that a folder in ``path`` is named after exactly, and those that any folder mentions."""
    words = [list(filter(None, _BETWEEN_WORDS.split(folder))) for folder in path.split("/")]
    exact = _splits_of(some[0] for some in words if len(some) == 1)
    return exact, _splits_of(word for some in words for word in some)


def _by_file(name: str) -> frozenset[str]:
    return _splits_of(_BETWEEN_WORDS.split(posixpath.basename(name))[:-1])


def _by_any_spelling(name: str) -> frozenset[str]:
    return _splits_of([splits.word_of(name) or splits.joined_word_of(name)])


def _splits_of(words: Iterable[str]) -> frozenset[str]:
    return frozenset(_SPLIT_OF_WORD[word] for word in words if word in _SPLIT_OF_WORD)
