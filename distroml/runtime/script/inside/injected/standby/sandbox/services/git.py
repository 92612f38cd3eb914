"""Finds the commands of git that refresh its index while they report, so that they can be given a copy of it."""

from __future__ import annotations

import os
import shlex

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

_WITH_INDEX = ("describe", "diff", "status")


def folder_of_report(command: Any) -> str | None:
    """Return the folder that such a command names, which may be "", or None if an argument list or a shell's line is none."""
    try:
        is_line = isinstance(command, (str, bytes, os.PathLike))
        words = shlex.split(os.fsdecode(command)) if is_line else list(map(os.fsdecode, command))
        if len(words) == 3 and words[1] == "-c" and words[0].endswith("sh"):
            words = shlex.split(words[2])
    except ValueError:
        return None
    rest, folder = words[1:] if words and os.path.basename(words[0]) == "git" else [], ""
    while rest[1:] and rest[0] in ("-C", "--no-pager", "--no-optional-locks"):
        folder, rest = (rest[1], rest[2:]) if rest[0] == "-C" else (folder, rest[1:])
    return folder if rest and rest[0] in _WITH_INDEX else None


def index_of(folder: str) -> str:
    """Return the path of the index of the git repository around a folder, or ""."""
    while not os.path.exists(git := os.path.join(folder, ".git")):
        if folder == os.path.dirname(folder):
            return ""
        folder = os.path.dirname(folder)
    if os.path.isfile(git):  # a worktree or a submodule
        with open(git) as file:
            git = os.path.join(folder, file.read().partition("gitdir:")[2].strip())
    return os.path.join(git, "index")
