"""The errors for a file of weights that cannot be used."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from distroml.errors import InvalidSpec

FIELD = "init_from.file"
MAX_SHOWN = 5
"""The maximum number of differing tensors that an error message names."""
MAX_CAUSE_CHARS = 300


def refused(path: Path, what: str) -> InvalidSpec:
    """Return the error for an unusable weights file. ``what`` is a phrase such as "cannot be read"."""
    return InvalidSpec(f"{FIELD}: {path} {what}.", field=FIELD)


def unfit(path: Path, differences: Sequence[str]) -> InvalidSpec:
    """Return the error for a weights file that does not match the model, listing the first ``differences``."""
    more = f"; and {len(differences) - MAX_SHOWN} more" if len(differences) > MAX_SHOWN else ""
    return refused(
        path, f"does not fit this job's model: {'; '.join(differences[:MAX_SHOWN])}{more}"
    )


def first_line(error: Exception) -> str:
    """Return the truncated first line of an exception's message, or its type name if it has none."""
    return (str(error).strip() or type(error).__name__).splitlines()[0][:MAX_CAUSE_CHARS]
