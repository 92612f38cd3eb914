"""Masks secret values in a worker's output and messages.

The agent masks everything it receives. A worker also masks a string before truncating it, since a partial secret would
not be recognized later.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Iterable
from typing import Any, TypeVar, cast
from urllib.parse import quote, quote_plus

import msgspec

MASKED = "***"
SHORTEST_PART_CHARS = 4
"""The shortest line of a multi-line secret to mask. Shorter ones, like a brace, reveal nothing."""
MAX_HELD_CHARS = 1024 * 1024
"""The most characters that ``Mask.split`` holds back when overlapping secrets form an unbroken chain."""

_Value = TypeVar("_Value")


class Mask:
    """A redactor that replaces secrets in text, including their quoted, URL and base64 forms.

    It is falsy while it has no secrets.
    """

    def __init__(self, secrets: Iterable[str] = ()) -> None:
        self._forms: set[str] = set()
        self.add(secrets)

    def __bool__(self) -> bool:
        return bool(self._forms)

    def add(self, secrets: Iterable[str]) -> None:
        """Add secrets to the set that is masked."""
        for secret in secrets:
            self._forms |= _forms_of(secret)

    def text(self, text: str) -> str:
        """Return ``text`` with each secret replaced by ``MASKED``."""
        parts, at = [], 0
        for begin, end in self._spans(text):
            parts += [text[at:begin], MASKED]
            at = end
        return "".join([*parts, text[at:]])

    def split(self, text: str) -> tuple[str, str]:
        """Split streaming text into a masked part that is safe to show, and a tail that may be the
        start of a secret."""
        cut = min((_beginning(form, text) for form in self._forms), default=len(text))
        for begin, end in self._spans(text) if cut < len(text) else ():
            if begin < cut < end:  # a complete secret ends as another one begins
                cut = begin if len(text) - begin <= MAX_HELD_CHARS else end
        return self.text(text[:cut]), text[cut:]

    def within(self, value: _Value) -> _Value:
        """Return a message with secrets masked in its strings, including keys such as metric names."""
        return cast(_Value, self._walk(value)) if self else value

    def _walk(self, value: Any) -> Any:
        if type(value) is str:  # members of enumerations stay
            return self.text(value)
        if isinstance(value, msgspec.Struct):
            fields = {name: self._walk(getattr(value, name)) for name in value.__struct_fields__}
            return msgspec.structs.replace(value, **fields)
        if isinstance(value, dict):
            return {self._walk(key): self._walk(item) for key, item in value.items()}
        return tuple(map(self._walk, value)) if isinstance(value, tuple) else value

    def _spans(self, text: str) -> list[tuple[int, int]]:
        """Return the sorted ``(start, end)`` offsets of secrets in ``text``, merging overlaps."""
        matches = []
        for form in self._forms:
            at = text.find(form)
            while at >= 0:
                matches.append((at, at + len(form)))
                at = text.find(form, at + len(form))
        spans: list[tuple[int, int]] = []
        for begin, end in sorted(matches):
            if spans and begin < spans[-1][1]:
                spans[-1] = spans[-1][0], max(end, spans[-1][1])
            else:
                spans.append((begin, end))
        return spans


OWN_SECRETS = Mask()
"""The process-wide mask that a worker fills with its job's secrets."""


def _forms_of(secret: str) -> set[str]:
    """Return the plain, quoted and encoded forms in which a secret may be printed.

    No form spans lines, because loggers put a prefix before each line.
    """
    lines = [line.strip() for line in secret.splitlines()]
    data = secret.encode(errors="replace")
    quoted = [repr(secret)[1:-1], repr(data)[2:-1], json.dumps(secret)[1:-1]]
    encoded = [quote(data), quote(data, safe=""), quote_plus(data)]
    encoded.append(base64.b64encode(data).decode().rstrip("="))
    parts = [line for line in lines if len(line) >= SHORTEST_PART_CHARS] or lines
    return {form for form in (*parts, *quoted, *encoded) if form.strip()}


def _beginning(form: str, text: str) -> int:
    """Return the offset of an incomplete ``form`` at the end of ``text``, or ``len(text)`` if none."""
    at = text.find(form[0], max(0, len(text) - len(form) + 1))
    while at >= 0 and not form.startswith(text[at:]):
        at = text.find(form[0], at + 1)
    return len(text) if at < 0 else at
