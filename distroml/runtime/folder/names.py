"""What the name of a file says about how scripts write it. Pure."""

from __future__ import annotations

import functools
import re
from typing import Final, NamedTuple

CACHED_PATHS = 65_536
CACHES: Final = frozenset({"__pycache__", ".ipynb_checkpoints", ".venv"})
"""Directories that are never kept."""

_STATE = "checkpoint|ckpt|chkpt|snapshot|save|state|model|weights"
_NUMBERED: Final = re.compile(
    rf"((?:(?:[a-z_.-]*[_.-])?(?:{_STATE}|step|epoch|iter|iteration|update)s?[_.=-]?)?)(\d+)(?:[_.-].*)?",
    re.IGNORECASE,
)
_STATE_DIRECTORY: Final = re.compile(rf"{_STATE}|latest|last", re.IGNORECASE)
_STATE_FILE: Final = re.compile(
    rf"{_STATE}|optim|sched|scaler|rng|shard|meta|\.(pth?|bin|safetensors|pkl|pickle|np[yz]|h5|keras|msgpack|distcp)$",
    re.IGNORECASE,
)
_TEMPORARY: Final = re.compile(
    r"(^|/)[._]?te?mp[_.-][^/]*$|[._-](te?mp|part|partial|incomplete)$|[.-]tmp[.-]?\d+$|(^|/)\.tmp\w+$"
)
_LOG: Final = re.compile(
    r"\.(log(\.\d+)?|out|err|jsonl|ndjson|csv|tsv|(db|sqlite3?)(-wal|-journal)?)$|tfevents[^/]*$"
    r"|(^|[/_.-])(logs?|stdout|stderr)(([_.\d-][^/]*)?\.txt)?$|(^|/)(wandb|\.hydra)/|(^|/)hparams\.yaml$"
)
_SETTINGS: Final = re.compile(
    r"(config|args|params|settings)[^/]*\.(json|ya?ml|toml|txt)$|\.(pid|lock)$"
)
_PIECE: Final = re.compile(r"(model|weights|optim|config)[^/]*$")
_PROGRAM: Final = re.compile(r"\.(py|pyi|pyx|sh|so|cu|c|cpp|h)$")
_DIGITS: Final = re.compile(r"\d+")


class Numbered(NamedTuple):
    """A checkpoint directory such as ``out/checkpoint-40``. Those of a series sort by age."""

    series: str
    """``out/checkpoint-``"""
    numbers: tuple[int, ...]
    path: str


@functools.lru_cache(CACHED_PATHS)
def numbered(directory: str) -> Numbered | None:
    """The innermost checkpoint directory that a directory is, or is in."""
    if not directory:
        return None
    parent, slash, name = directory.rpartition("/")
    found = _NUMBERED.fullmatch(name)
    # A bare number may as well be a class of a dataset.
    if found is None or not (found[1] or (name.isdigit() and _STATE_DIRECTORY.search(parent))):
        return numbered(parent)
    # A rank's own directory in a checkpoint, or DeepSpeed's inside a Trainer checkpoint.
    if (outer := numbered(parent)) and (not found[1] or found[1] == "global_step"):
        return outer
    return Numbered(parent + slash + found[1], numbers_in(name), directory)


def checkpoint_of(path: str) -> Numbered | None:
    """The checkpoint directory that a file is in."""
    return numbered(path.rpartition("/")[0])


@functools.lru_cache(CACHED_PATHS)
def group_of(path: str) -> str:
    """Files that are saved together have the same group: their directory and a slash. Any other file is its own."""
    if checkpoint := checkpoint_of(path):
        return f"{checkpoint.path}/"
    directory, _, name = path.rpartition("/")
    of_state = _STATE_FILE.search(name) or holds_state(directory)
    # The best model is saved at other times than the newest.
    return f"{directory}/" if of_state and "best" not in name and not is_temporary(path) else path


def holds_state(directory: str) -> bool:
    """Whether a directory is named like one that a script resumes from."""
    return bool(numbered(directory) or _STATE_DIRECTORY.search(directory.rpartition("/")[2]))


@functools.lru_cache(CACHED_PATHS)
def is_log(path: str) -> bool:
    """Whether a file is useful even if only partly written."""
    return _LOG.search(path) is not None


def is_temporary(path: str) -> bool:
    """Whether a file is named like one that is about to be renamed."""
    return _TEMPORARY.search(path) is not None


def is_settings(path: str) -> bool:
    """Whether scripts write such a file when they start, long before there is anything to resume from."""
    return _SETTINGS.search(path) is not None


def is_piece(path: str) -> bool:
    """Whether a file is named like one that other files of the same save may follow."""
    return _PIECE.search(path) is not None


def is_state(path: str) -> bool:
    """Whether a file looks like a checkpoint, or like a part of one."""
    return group_of(path) != path


def is_save(path: str) -> bool:
    """Like ``is_state``, but also true of a best model and of a file that is about to be renamed."""
    return is_state(path) or _STATE_FILE.search(path.removesuffix(".tmp")) is not None


def is_program(path: str) -> bool:
    return _PROGRAM.search(path) is not None


@functools.lru_cache(CACHED_PATHS)
def shape_of(path: str) -> str:
    """A key that is equal for paths that differ only in step and rank numbers."""
    return _DIGITS.sub("#", path)


def numbers_in(name: str) -> tuple[int, ...]:
    return tuple(map(int, _DIGITS.findall(name)))
