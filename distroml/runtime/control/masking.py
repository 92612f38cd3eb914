"""Keeps the values of secrets out of what a worker prints and reports.

The agent masks all that it receives. A worker masks a text before it cuts one, since half a secret would not be recognized later.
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
"""Shorter lines of a multi-line secret, such as a JSON brace, reveal nothing."""
MAX_HELD_CHARS = 1024 * 1024
"""Limit on the text held back for an endless chain of overlapping secrets."""

_Value = TypeVar("_Value")


class Mask:
    """Replaces secrets in text, also where they are quoted or encoded in the usual ways. False while it has none."""

    def __init__(self, secrets: Iterable[str] = ()) -> None:
        self._forms: set[str] = set()
        self.add(secrets)

    def __bool__(self) -> bool:
        return bool(self._forms)

    def add(self, secrets: Iterable[str]) -> None:
        """Mask these as well from now on."""
        for secret in secrets:
            self._forms |= _forms_of(secret)

    def text(self, text: str) -> str:
        """The text with ``MASKED`` in the place of each secret."""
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
        """A message with all of its texts masked, the names of metrics too."""
        return cast(_Value, self._walk(value)) if self else value

    def _walk(self, value: Any) -> Any:
        if type(value) is str:  # members of enumerations stay
            return self.text(value)
        if isinstance(value, msgspec.Struct):
            fields = {name: self._walk(getattr(value, name)) for name in value.__struct_fields__}
            return msgspec.structs.replace(value, **fields)
        if isinstance(value, dict):
            return {self._walk(key): self._walk(one) for key, one in value.items()}
        return tuple(map(self._walk, value)) if isinstance(value, tuple) else value

    def _spans(self, text: str) -> list[tuple[int, int]]:
        """Where secrets are, in order; those that overlap are one."""
        found = []
        for form in self._forms:
            at = text.find(form)
            while at >= 0:
                found.append((at, at + len(form)))
                at = text.find(form, at + len(form))
        spans: list[tuple[int, int]] = []
        for begin, end in sorted(found):
            if spans and begin < spans[-1][1]:
                spans[-1] = spans[-1][0], max(end, spans[-1][1])
            else:
                spans.append((begin, end))
        return spans


OWN_SECRETS = Mask()
"""In a worker: the secrets of its job."""


def _forms_of(secret: str) -> set[str]:
    """What a secret looks like when it is printed. No form spans lines: loggers put a prefix before each."""
    lines = [line.strip() for line in secret.splitlines()]
    data = secret.encode(errors="replace")
    quoted = [repr(secret)[1:-1], repr(data)[2:-1], json.dumps(secret)[1:-1]]
    encoded = [quote(data), quote(data, safe=""), quote_plus(data)]
    encoded.append(base64.b64encode(data).decode().rstrip("="))
    parts = [line for line in lines if len(line) >= SHORTEST_PART_CHARS] or lines
    return {form for form in (*parts, *quoted, *encoded) if form.strip()}


def _beginning(form: str, text: str) -> int:
    """The offset at which the text ends in a prefix of ``form``; the text's length if it
    does not."""
    at = text.find(form[0], max(0, len(text) - len(form) + 1))
    while at >= 0 and not form.startswith(text[at:]):
        at = text.find(form[0], at + 1)
    return len(text) if at < 0 else at
