"""The stored marks that a drill tests, and writing them into the project."""

from __future__ import annotations

import contextlib
from collections.abc import Container, Sequence
from pathlib import Path

from distroml.common.files import write_durably
from distroml.runtime.script.inside.fronts.loops.stored import file
from distroml.runtime.script.inside.fronts.loops.stored.file import StoredMark
from distroml.runtime.script.inside.fronts.loops.stored.reading import text_in


def merged(
    old_text: str, new: Sequence[StoredMark], packages: Sequence[str], changed: Container[str]
) -> str:
    """Return the text of a project's file with ``new`` marks and ``packages``. It keeps those of the project's other programs.

    Args:
        changed: the files and modules whose marks the drilled program has found outdated.
    """
    old = file.Stored()
    with contextlib.suppress(file.Unreadable):
        old = file.parse(old_text)
    replaced = {_code_of(mark) for mark in new}
    kept = [
        mark for mark in old.marks if mark.source not in changed and _code_of(mark) not in replaced
    ]
    return file.text_of([*kept, *new], [*old.packages, *packages])


def store(root: Path, old_text: str, text: str) -> str:
    """Replace the file in ``root`` atomically, if it is readable and still has ``old_text``.

    Return why not, or an empty string.
    """
    if text_in(root) != old_text:
        return f"{file.NAME} has changed since the drill began."
    try:
        file.parse(old_text)
    except file.Unreadable as error:
        return f"{root / file.NAME} stays, since it cannot be read: {error}. Mend or delete it."
    try:
        write_durably((root / file.NAME).resolve(), text.encode(), mode=0o644, overwrite=True)
    except OSError as error:
        return f"{root / file.NAME} cannot be written: {error.strerror}."
    return ""


def _code_of(mark: StoredMark) -> tuple[str, str, str]:
    return mark.source, mark.function, mark.digest
