"""Where a span is in its trace, as W3C Trace Context writes it. Pure."""

from __future__ import annotations

import hashlib
import re
from typing import Final

from msgspec import Struct

TRACEPARENT: Final = "TRACEPARENT"
"""The variable in which a process finds the parent of its spans."""

_FORM: Final = re.compile(r"00-(?!0{32})([0-9a-f]{32})-(?!0{16})([0-9a-f]{16})-([0-9a-f]{2})")
_SAMPLED: Final = 1


class SpanContext(Struct, frozen=True, gc=False):
    """Identifies a span."""

    trace_id: int
    span_id: int
    flags: int = _SAMPLED

    @property
    def sampled(self) -> bool:
        return bool(self.flags & _SAMPLED)

    @property
    def traceparent(self) -> str:
        return f"00-{self.trace_id:032x}-{self.span_id:016x}-{self.flags:02x}"

    @property
    def hex_ids(self) -> dict[str, str]:
        """As logs and tracing backends show them."""
        return {"trace_id": f"{self.trace_id:032x}", "span_id": f"{self.span_id:016x}"}

    def derived(self, *of: object) -> SpanContext:
        """Another span of the same trace, with a ``derived_id``."""
        return SpanContext(self.trace_id, derived_id(8, *of), self.flags)


def parse_traceparent(text: str) -> SpanContext | None:
    """None if it is malformed: the standard says to ignore it."""
    match = _FORM.fullmatch(text)
    return SpanContext(*(int(part, 16) for part in match.groups())) if match else None


def derived_id(size_bytes: int, *of: object) -> int:
    """An id that all nodes compute alike. Never 0, which OpenTelemetry takes for no id."""
    digest = hashlib.sha256("/".join(map(str, of)).encode()).digest()
    return int.from_bytes(digest[:size_bytes], "big") or 1
