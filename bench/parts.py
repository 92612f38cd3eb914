"""Runs the parts of a benchmark in sequence, each in its own directory. A failed part does not stop the others."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from typing import Generic, TypeVar

from msgspec import Struct
from msgspec.structs import replace

from bench.table import Row

Say = Callable[[str], None]
"""A callback that prints a progress message."""
S = TypeVar("S")
T = TypeVar("T", bound=Struct)


class Bench(Struct, Generic[S], frozen=True, kw_only=True):
    """The context passed to each part of a benchmark."""

    scale: S
    """The benchmark's sizes and repetitions."""
    directory: Path
    """An empty scratch directory, which is removed afterwards."""
    say: Say


Part = Callable[[Bench[S]], Awaitable[list[Row]]]


def with_rounds(scale: T, rounds: int | None, *fields: str) -> T:
    """Return ``scale`` with the named fields set to ``rounds``, or unchanged if ``rounds`` is None."""
    return scale if rounds is None else replace(scale, **dict.fromkeys(fields, rounds))


async def run_parts(
    parts: dict[str, Part[S]], only: Iterable[str], scale: S, directory: Path, say: Say
) -> tuple[list[Row], list[str]]:
    """Run all parts, or those in ``only``. Return the result rows and a message for each failed part."""
    rows: list[Row] = []
    failures: list[str] = []
    for name in tuple(only) or tuple(parts):
        place = directory / name
        place.mkdir()
        try:
            rows += await parts[name](Bench(scale=scale, directory=place, say=say))
        except Exception as error:  # the other parts are still worth their time
            say(f"{name} failed: {error}")
            failures.append(f"{name}: {type(error).__name__}: {str(error).partition(chr(10))[0]}")
    return rows, failures
