"""The releases that today's code stays compatible with. ``docs/compatibility.md`` shows the same table."""

from __future__ import annotations

from typing import NamedTuple


class Release(NamedTuple):
    """A commit that users were given."""

    commit: str
    version: str
    """What its ``--version`` prints."""
    level: int
    worker_protocol: int


RELEASES = (
    Release("2bc8b45", "0.1.0", level=1, worker_protocol=1),
    Release("39b54a0f", "0.1.0", level=7, worker_protocol=5),
    Release("d87c5ace", "0.1.0", level=16, worker_protocol=13),
    Release("4dba1ca9", "0.4.0", level=17, worker_protocol=14),
    Release("93e1bd95", "0.5.0", level=18, worker_protocol=15),
)
LAST = RELEASES[-1]
RELEASED = {one.commit: one for one in RELEASES}
