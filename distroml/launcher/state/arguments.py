"""A script's arguments in the form in which they are stored, compared and shown, which has no secrets. Pure.

A credential becomes ``***``, so a renewed one is no change. A value that may be a secret or a setting becomes ``***``
and a short digest, so it is not shown and still counts.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from itertools import pairwise
from typing import Final

from distroml.cli.report.record.format import tag_of
from distroml.security.secret_values import MASKED, Secrets, is_secret_name, values_in
from distroml.spec.frameworks.torchrun import Line

_CREDENTIAL_NAME: Final = re.compile(
    r"(?!use|no(?!t)).*(?:password|passwd|passphrase|pwd|secret"
    r"|(?:api|access|auth|secret|wandb)key|(?:api|access|auth|hf|hub|session)token)"
)
"""Names, in lowercase letters only, whose value is a credential whatever it looks like."""
_SETTING: Final = re.compile(r"[-+]?[\d_.,]{1,15}(?:e[-+]?\d+|[kmbgt])?|true|false|none|", re.I)
_RANDOM: Final = re.compile(r"(?=[a-z]{0,64}\d)[a-z\d]{12}|[a-z]{24}", re.I)
SHORTEST_TOKEN: Final = 16
_BY_SHAPE: Final = Secrets(())


def of_line(line: Line) -> list[str]:
    """Return the script and its arguments in valid Unicode, and without secrets."""
    words = line.script, *line.script_args
    return masked([os.fsencode(word).decode(errors="backslashreplace") for word in words])


def masked(words: Sequence[str]) -> list[str]:
    """Hide the secrets in a command. One that has none left stays as it is."""
    found = []
    for before, word in pairwise(["", *words]):
        name, equals, value = word.partition("=")
        is_value = before.startswith("-") and "=" not in before and not word.startswith("--")
        if is_value and is_secret_name(before):
            found.append(_named(before, word))
        elif equals and re.fullmatch(r"[\w.+-]+", name) and is_secret_name(name):
            found.append(f"{name}={_named(name, value)}")
        else:
            found.append(_unnamed(word))
    return found


def _named(name: str, value: str) -> str:
    """Hide the value of an option whose name sounds secret."""
    letters = re.sub("[^a-z]", "", name.lower())
    if _CREDENTIAL_NAME.fullmatch(letters):
        return MASKED
    if value.startswith(MASKED) or _SETTING.fullmatch(value):
        return value
    is_random = _RANDOM.search(value) or (letters.endswith("token") and re.search(r"\d", value))
    return MASKED if is_random and len(value) >= SHORTEST_TOKEN else MASKED + tag_of(value)


def _unnamed(word: str) -> str:
    """Hide the secrets inside a word, such as a URL, JSON or a shell's command."""
    if MASKED in word:
        return word
    spaced = re.sub(r'"\s*:\s*', '": ', word)  # the form in which JSON's names are recognized
    hidden: str = _BY_SHAPE.within(spaced)
    if hidden == spaced:
        return word
    numbers = sorted(filter(_SETTING.fullmatch, values_in({}, [spaced])))
    return f"{hidden} {MASKED}{tag_of(str(numbers))}" if numbers else hidden
