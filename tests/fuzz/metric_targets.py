"""Targets: the lines that a script prints, and the events that it writes for TensorBoard."""

from __future__ import annotations

from typing import Final

from distroml.runtime.script.worker.progress.metrics import MAX_STEP
from distroml.runtime.script.worker.progress.metrics.event_format import (
    FOOTER,
    Damaged,
    checksum,
    decode_event,
)
from distroml.runtime.script.worker.progress.metrics.line_forms import parse_line
from distroml.runtime.script.worker.progress.metrics.lines import MAX_LINE_BYTES
from tests.fuzz.target import Target, caught

_LINES: Final = [
    b"iter 1,200: train loss 3.1e-2, time 12.50ms, mfu nan",
    b'{"step": 5, "loss": "0.5"}',
    b"Test: [ 1/50]\tLoss 2.0e+00 (2.1e+00)",
    b" 50%|##  | 10/20 [00:01<00:01,  9.50it/s, loss=0.5]",
]
_EVENTS: Final = [
    b"\x09\0\0\0\0\0\0\xf0?\x10\x07\x2a\x0d\x0a\x0b\x0a\x04loss\x15\0\0\0?",
    b"\x10\x07\x2a\x12\x0a\x10\x0a\x04loss\x42\x08\x08\x01\x2a\x04\0\0\0?",
]


def _check(step: int, values: dict[str, float]) -> None:
    assert 0 <= step <= MAX_STEP
    assert values
    assert all(name.encode() and type(value) is float for name, value in values.items())


def _line(data: bytes) -> None:
    if reading := parse_line(data[:MAX_LINE_BYTES].decode(errors="replace")):
        _check(reading.step or 0, reading.values)


def _event(data: bytes) -> None:
    if event := caught(decode_event, data + FOOTER.pack(checksum(data)), Damaged):
        _check(event.step, event.scalars)


TARGETS: Final = (
    Target("printed_metrics", _line, lambda: _LINES),
    Target("tensorboard_event", _event, lambda: _EVENTS),
)
