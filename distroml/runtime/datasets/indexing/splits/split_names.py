"""The splits that the names of files show, by the conventions of Hugging Face's ``datasets``. Pure.

That library puts a file into every split whose word is in its path, so ``val/bullet_train/`` is also trained on. Here the
clearer sign decides, and a file that has none for one split alone is not chosen in silence.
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
    """As ``push_to_hub`` writes them: ``data/SPLIT-00000-of-00004.parquet``, with any name for a split."""
    return _grouped(names, lambda name: _SHARD.findall(name))


def of_words(names: Sequence[str], data: Set[str]) -> Splits:
    """By the usual words: in folders, else in the names of files, else in any spelling. A file may be in several.

    Args:
        data: those of ``names`` that count. A script called ``train.py`` makes no split.
    """
    for splits_of in (_by_folders, _by_file, _by_any_spelling):
        found = _grouped(names, splits_of)
        if found := {split: files for split, files in found.items() if not data.isdisjoint(files)}:
            return found
    return {}


def named(split: str, names: Iterable[str], known: Splits) -> list[str]:
    """For a split that ``known`` lacks, such as ``holdout`` or ``val``: the files with that word in their path."""
    end = "a-z0-9" if split[-1].isdigit() else "a-z"
    word = re.compile(rf"(?<![a-z0-9]){re.escape(split)}(?![{end}])", re.IGNORECASE)
    meant = _SPLIT_OF_WORD.get(split.lower())
    taken = {name for other, files in known.items() if meant not in (None, other) for name in files}
    return [name for name in names if name not in taken and word.search(name)]


def of_each_word(split: str, names: Sequence[str]) -> list[str]:
    """The first file with each of the words that mean this split, such as ``dev`` and ``validation``."""
    firsts = {splits.word_of(name): name for name in reversed(names)}
    return sorted(name for word, name in firsts.items() if _SPLIT_OF_WORD.get(word) == split)


def _grouped(names: Iterable[str], splits_of: Callable[[str], Iterable[str]]) -> Splits:
    found = defaultdict(list)
    for name in names:
        for split in sorted(splits_of(name)):
            found[split].append(name)
    return dict(found)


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
    """The splits after which a folder is named, and those whose word is anywhere in one."""
    words = [list(filter(None, _BETWEEN_WORDS.split(folder))) for folder in path.split("/")]
    exact = _splits_of(some[0] for some in words if len(some) == 1)
    return exact, _splits_of(word for some in words for word in some)


def _by_file(name: str) -> frozenset[str]:
    return _splits_of(_BETWEEN_WORDS.split(posixpath.basename(name))[:-1])


def _by_any_spelling(name: str) -> frozenset[str]:
    return _splits_of([splits.word_of(name) or splits.joined_word_of(name)])


def _splits_of(words: Iterable[str]) -> frozenset[str]:
    return frozenset(_SPLIT_OF_WORD[word] for word in words if word in _SPLIT_OF_WORD)
