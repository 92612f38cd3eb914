"""Detects WebDataset fields that are really parts of file names, like ``0001.jpg`` from ``frame.0001.jpg``."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import Final

from distroml.common.text.quantities import counted, first_of

MAX_VIEWS: Final = 8
"""The largest number of fields with one extension that could be views, such as ``left.jpg`` and ``right.jpg``."""


def dotted_name_warnings(fields: Iterable[str], samples: int, archives: int) -> list[str]:
    """Return a warning if dots in file names probably merged separate samples.

    This is not an error, because the frames of a video clip look the same.
    """
    by_extension: defaultdict[str, list[str]] = defaultdict(list)
    for name in fields:
        stem, _, extension = name.removesuffix(".gz").rpartition(".")
        if stem:
            by_extension[extension].append(name)
    for names in by_extension.values():
        is_numbered = any(name[0].isdigit() for name in names)
        if is_numbered or len(names) > min(MAX_VIEWS, max(2, samples // archives)):
            return [
                f"A sample's name ends at the first dot, as in the webdataset library, so the files make "
                f"{counted(samples, 'sample')} with the fields {first_of([field[:40] for field in names], 3)}. If these are "
                "parts of the samples' names, rename the files (a.1.jpg to a_1.jpg), or unpack the archives."
            ]
    return []
