"""The credentials of this process, for which a state that outlives the run has only placeholders.

A placeholder has the length of its secret, so it can replace that within serialized bytes. It tells the secret's name, by
which a later start puts in its own.
"""

from __future__ import annotations

import os
import re
import sys
import zlib
from collections.abc import Iterable, Mapping
from typing import Any, Final

from distroml.runtime.script.inside.injected.line import STATE_SOCKET
from distroml.security.secret_values import MASKED, is_secret_name, values_in

MARK: Final = "\x1a\x1a"
MAX_SEARCHED_BYTES: Final = 2**20
_TAG_DIGITS: Final = 6
_PLACEHOLDER: Final = re.compile(rf"{MARK}([0-9a-f]{{{_TAG_DIGITS}}})\x1b*")
_NO_SECRET: Final = re.compile(r"[A-Za-z_./-]{,15}|[\d.e+-]+|[.~]?/.*|<.*>|\[.*\]")
"""Matches words, numbers, paths and a tokenizer's special tokens, which could also stand for something else."""
_VAGUE_NAME: Final = re.compile(r"(?!.*(api|access|secret|auth)).*(key|sig|signature|pass)", re.I)

_secrets: dict[str, str] = {}
"""Each secret by the tag of its name."""


def learn(texts: Mapping[str, bytes]) -> None:
    """Find the secrets in the environment, the arguments, and the ``texts`` of the user's files."""
    if STATE_SOCKET not in os.environ:
        return
    for name, value in os.environ.copy().items():
        _add(name, values_in({name: value}, ()))
    for index, word in enumerate(arguments := sys.argv[1:]):
        option, _, value = word.rpartition("=") if "=" in word else (arguments[index - 1], "", word)
        _add(option, {value} & values_in({}, [option, value]) or values_in({}, [word]))
    room_bytes = MAX_SEARCHED_BYTES
    for name, text in sorted(texts.items(), key=lambda item: item[0].endswith(".py")):
        if (room_bytes := room_bytes - len(text)) > 0:
            _add(name, values_in({"": text.decode(errors="replace")}, ()))


def learn_from(name: Any, value: Any) -> None:
    """Note the strings that a variable, or a key of its dict, holds under the name of a secret."""
    if STATE_SOCKET not in os.environ:
        return
    for key, text in [*value.items()] if type(value) is dict else [(name, value)]:
        is_text = type(key) is str and type(text) is str
        if is_text and is_secret_name(key) and not _VAGUE_NAME.fullmatch(key):
            _add(key, [text.removeprefix("Bearer ")])


def is_in(value: object) -> bool:
    """Return whether a value is a string with a secret in it."""
    return type(value) is str and any(secret in value for secret in _secrets.values())


def masked(text: str) -> str:
    """Return a text for a message or a comparison, in which all secrets look alike."""
    for secret in _longest_first():
        text = text.replace(secret, MASKED)
    return text


def withheld(data: bytes) -> bytes:
    """Return serialized bytes with a placeholder for each secret."""
    for secret, tag in _longest_first().items():
        if (plain := secret.encode()) in data:
            data = data.replace(plain, f"{MARK}{tag}".encode().ljust(len(plain), b"\x1b"))
    return data


def put_in(text: str) -> str:
    """Return a text with this process's secret for each placeholder. One that it lacks is left empty."""
    return _PLACEHOLDER.sub(lambda match: _secrets.get(match[1], ""), text)


def _longest_first() -> dict[str, str]:
    ordered = sorted(_secrets.items(), key=lambda item: -len(item[1]))
    return {secret: tag for tag, secret in ordered}


def _add(name: str, values: Iterable[str]) -> None:
    for index, value in enumerate(sorted(values)):
        is_long = len(value) >= len(MARK) + _TAG_DIGITS and value.isascii() and " " not in value
        if is_long and not _NO_SECRET.fullmatch(value) and not os.path.exists(value):
            tag = f"{zlib.crc32(os.fsencode(f'{name} {index}')):08x}"[:_TAG_DIGITS]
            _secrets.setdefault(tag, value)
