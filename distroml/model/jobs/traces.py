"""Span identifiers in the W3C Trace Context format."""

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
    """The trace id, span id and flags that identify a tracing span."""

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
        """The trace and span ids in hexadecimal, as logs and tracing backends show them."""
        return {"trace_id": f"{self.trace_id:032x}", "span_id": f"{self.span_id:016x}"}

    def derived(self, *of: object) -> SpanContext:
        """Return the context of another span in this trace, whose id is a hash of the values ``of``."""
        return SpanContext(self.trace_id, derived_id(8, *of), self.flags)


def parse_traceparent(text: str) -> SpanContext | None:
    """Parse a ``traceparent`` header. Return None if it is malformed, since the standard requires ignoring it."""
    match = _FORM.fullmatch(text)
    return SpanContext(*(int(part, 16) for part in match.groups())) if match else None


def derived_id(size_bytes: int, *of: object) -> int:
    """Hash the values ``of`` into an id that is identical on all nodes.

    The id is never 0, which OpenTelemetry treats as invalid.
    """
    digest = hashlib.sha256("/".join(map(str, of)).encode()).digest()
    return int.from_bytes(digest[:size_bytes], "big") or 1
