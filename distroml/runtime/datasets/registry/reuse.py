"""Reports which files a registration reused from the previous version, and why it read the others."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from distroml.common.text.quantities import counted
from distroml.model.datasets.dataset import DatasetVersion
from distroml.spec.store_urls import is_on_disk

if TYPE_CHECKING:
    from distroml.runtime.datasets.indexing.reusing import RescanReason

SCANS_SUFFIX: Final = ".scans"
"""The suffix of the result file that holds the file scans of one unit of work."""
REUSED: Final = "reused"
REUSED_BYTES: Final = "reused_bytes"
READ_BYTES: Final = "read_bytes"
"""Keys of the counters in ``Lot.tally``, which also counts the scanned files by the reason for scanning them."""

_WHY: Final[dict[RescanReason, str]] = {
    "new": "new",
    "changed": "changed",
    "unstamped": "that may have changed",
    "options": "that {} read with other options",
    "settings": "whose format, labels or types differ from those in {}",
    "code": "that {} read with another version of DistroML or its libraries",
    "unkept": "of which no scan is available from {}",
}


def reuse_notes(previous: DatasetVersion, tally: Mapping[str, int]) -> list[str]:
    """Return messages on how many files were reused, on what assumption, and why the rest were read."""
    notes, reference = [], previous.reference
    if reused := tally.get(REUSED):
        same = (
            "size, times and inode"
            if is_on_disk(previous.url)
            else "size and ETag, generation or hash"
        )
        notes.append(
            f"Reused from {reference}: {_amount(reused, tally.get(REUSED_BYTES, 0))}. A file with the same {same} "
            "is taken to be unchanged; --reread reads all."
        )
    if read := {why: tally[why] for why in _WHY if tally.get(why)}:
        reasons = ", ".join(f"{read[why]:,} {_WHY[why].format(reference)}" for why in read)
        notes.append(f"Read {_amount(sum(read.values()), tally.get(READ_BYTES, 0))}: {reasons}.")
    return notes


def _amount(files: int, size_bytes: int) -> str:
    return f"{counted(files, 'file')} ({counted(size_bytes, 'byte')})"
