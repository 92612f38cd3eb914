"""Heuristics that classify files by name. Only ``older_parts`` rolls files back based on a name.

The hooks in a script's process load this file by path, so it must run on Python 3.8 and import nothing from DistroML.
"""

from __future__ import annotations

import functools
import re
from typing import Final, NamedTuple

CACHED_PATHS = 65_536
SET_ASIDE: Final = ".set-aside"
"""The directory into which files are moved or linked in a folder that the user owns."""
CACHES: Final = frozenset({"__pycache__", ".ipynb_checkpoints", ".venv"})
"""Names of directories that are never backed up."""

_STATE = "checkpoint|ckpt|chkpt|snapshot|save|state|model|weights"
_NUMBERED: Final = re.compile(
    rf"((?:(?:[a-z_.-]*[_.-])?(?:{_STATE}|step|epoch|iter|iteration|update)s?[_.=-]?)?)(\d+)(?:[_.-].*)?",
    re.IGNORECASE,
)
_STATE_DIRECTORY: Final = re.compile(rf"{_STATE}|latest|last", re.IGNORECASE)
_LOG: Final = re.compile(
    r"\.(log(\.\d+)?|out|err|jsonl|ndjson|csv|tsv|(db|sqlite3?)(-wal|-journal)?)$|tfevents[^/]*$"
    r"|(^|[/_.-])(logs?|stdout|stderr)(([_.\d-][^/]*)?\.txt)?$|(^|/)(wandb|\.hydra)/|(^|/)hparams\.yaml$"
)
_SETTINGS: Final = re.compile(
    r"(config|args|params|settings)[^/]*\.(json|ya?ml|toml|txt)$|\.(pid|lock)$"
)
_STATE_FILE: Final = re.compile(
    rf"{_STATE}|latest|last|\.(pt|pth|safetensors|distcp|keras|h5|msgpack)$", re.IGNORECASE
)
_NO_STATE: Final = re.compile(r"\.(png|jpe?g|gif|svg|pdf|html|md|wav|mp4|tmp)$", re.IGNORECASE)
_PROGRAM: Final = re.compile(r"\.(py|pyi|pyx|sh|so|cu|c|cpp|h)$")
_DIGITS: Final = re.compile(r"\d+")


class Numbered(NamedTuple):
    """A numbered checkpoint directory, such as ``out/checkpoint-40``. Within a series, older ones sort first."""

    series: str
    """The path up to the number, such as ``out/checkpoint-``."""
    numbers: tuple[int, ...]
    path: str


@functools.lru_cache(CACHED_PATHS)
def numbered(directory: str) -> Numbered | None:
    """Return the innermost numbered checkpoint directory at or above ``directory``, or None."""
    if not directory:
        return None
    parent, slash, name = directory.rpartition("/")
    match = _NUMBERED.fullmatch(name)
    # A bare number may as well be a class of a dataset.
    if match is None or not (match[1] or (name.isdigit() and _STATE_DIRECTORY.search(parent))):
        return numbered(parent)
    # A rank's own directory in a checkpoint, or DeepSpeed's inside a Trainer checkpoint.
    if (outer := numbered(parent)) and (not match[1] or match[1] == "global_step"):
        return outer
    return Numbered(parent + slash + match[1], tuple(map(int, _DIGITS.findall(name))), directory)


def checkpoint_of(path: str) -> Numbered | None:
    """Return the numbered checkpoint directory that contains a file, or None."""
    return numbered(path.rpartition("/")[0])


def is_log(path: str) -> bool:
    return _LOG.search(path) is not None


def may_be_save(path: str) -> bool:
    """Return whether a file could be part of a save, meaning that it is not named like a log or settings."""
    return not (is_log(path) or _SETTINGS.search(path))


def suggests_state(path: str) -> bool:
    """Return whether a file is named like part of a save, as opposed to a sample or a plot."""
    return bool(_STATE_FILE.search(path) or checkpoint_of(path)) and not _NO_STATE.search(path)


def is_program(path: str) -> bool:
    return _PROGRAM.search(path) is not None
