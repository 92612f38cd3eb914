"""Splits a command that starts Python into the interpreter and what it runs."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

_PYTHON: Final = re.compile(r"(.*/)?python(3(\.\d+)?t?)?\Z")
_PYTHON_OPTION: Final = re.compile(r"-([bBdEiIOPqsSuvx]*)(?:([cmWX])(.*))?\Z", re.DOTALL)


class PythonCommand(NamedTuple):
    """A command that starts Python, in its parts."""

    interpreter: list[str]
    """The interpreter and its own options."""
    mode: str
    """``m`` for a module, ``c`` for code, empty for a file."""
    words: list[str]
    """The module, code or file, and its arguments."""


def python_command(words: Sequence[str]) -> PythonCommand | None:
    """Split a command such as ``python -u -m train --lr 0.1`` into its parts. Return None if it does not start Python."""
    if not words or not _PYTHON.match(words[0]):
        return None
    interpreter, rest = [words[0]], list(words[1:])
    while rest and (match := _PYTHON_OPTION.match(rest[0])):
        word = rest.pop(0)
        switches, letter, value = match.groups()
        if letter in ("c", "m"):
            interpreter += [f"-{switches}"] if switches else []
            return PythonCommand(interpreter, letter, [value, *rest] if value else rest)
        interpreter += [word, rest.pop(0)] if letter and not value and rest else [word]
    return PythonCommand(interpreter, "", rest)
