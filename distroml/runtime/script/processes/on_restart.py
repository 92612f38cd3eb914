"""The arguments added when a script restarts, with its newest save filled in if it needs
one named."""

from __future__ import annotations

import glob
import os
import re
from collections.abc import Callable
from pathlib import Path

from distroml.spec.scripts import command_of


def restart_words(
    on_restart: str,
    folder: Path,
    is_foreign: Callable[[str], bool] = lambda path: False,
    seen_as: Path | None = None,
) -> list[str]:
    """An argument with ``*``, also after ``name=``, becomes its match with the highest number. Without a match there are no arguments.

    Args:
        is_foreign: whether a path came with the code or from another job, and was not written since. That is no save of this job.
        seen_as: the path that the script knows the folder by, if that is another.
    """
    words = []
    for word in command_of(on_restart, "on_restart"):
        if "*" in word:
            name, pattern = (
                re.split(r"(?<==)", word, maxsplit=1) if _is_option(word) else ("", word)
            )
            top = f"{seen_as}/" if pattern.startswith(f"{seen_as}/") else ""
            found = glob.glob(pattern.removeprefix(top), root_dir=folder, recursive=True)
            matches = [one for one in found if not is_foreign(os.path.normpath(one))]
            if not matches:
                return []
            word = name + top + max(matches, key=_natural_order)
        words.append(word)
    return words


def lacked_save(error: str, folder: Path) -> bool:
    """Whether an error says that a file in the working directory is missing."""
    found = re.match(r"FileNotFoundError.*?No such file or directory: '?([^']+)", error)
    return found is not None and Path(os.path.normpath(folder / found[1])).is_relative_to(folder)


def _is_option(word: str) -> bool:
    return re.match(r"[-+\w.]+=", word) is not None


def _natural_order(path: str) -> list[int | str]:
    parts = re.split(r"([0-9]+)", path)
    return [int(part) if place % 2 else part for place, part in enumerate(parts)]
