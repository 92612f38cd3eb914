"""Propagation of the trace that this process runs in, such as that of a CI pipeline or another job."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from distroml.common.text.values import unwrapped
from distroml.model.jobs.traces import TRACEPARENT, parse_traceparent

MAX_STATE_CHARACTERS: Final = 512


def trace_headers(environ: Mapping[str, str]) -> dict[str, str]:
    """Return W3C trace headers from ``TRACEPARENT`` and ``TRACESTATE``, omitting malformed values."""
    parent = parse_traceparent(unwrapped(environ.get(TRACEPARENT, "")))
    if parent is None:
        return {}
    headers, state = {"traceparent": parent.traceparent}, unwrapped(environ.get("TRACESTATE", ""))
    if 0 < len(state) <= MAX_STATE_CHARACTERS and state.isascii() and state.isprintable():
        headers["tracestate"] = state
    return headers
