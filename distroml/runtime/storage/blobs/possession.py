"""Tracks which callers have proved that they possess a blob's contents.

Identical contents are stored once for all projects. A hash is not secret and can be computed from a guess, so naming a
hash must neither grant access to the blob nor reveal that it exists. Callers therefore upload every blob that they
could not download as code, even if the node already has it.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable

from msgspec import Struct

from distroml.common.lru import put_newest
from distroml.model import trees

MAX_PROOFS = 3 * trees.MAX_ENTRIES
"""Maximum number of cached proofs. The oldest is evicted first, and its blob must be uploaded again."""


class Sender(Struct, frozen=True):
    """A caller who may download the code of only some projects."""

    subject: str
    code: tuple[str, ...]
    """The code trees of the jobs in the caller's projects, newest first."""
    projects: frozenset[str] = frozenset()
    """The caller's projects. A change invalidates its proofs, since some rest on a revocable role."""


class Proofs:
    """The blobs that each sender is known to have; in memory, since a lost proof only costs an upload."""

    def __init__(self) -> None:
        self._known: OrderedDict[tuple[str, frozenset[str], str], None] = OrderedDict()

    def add(self, sender: Sender | None, blobs: Iterable[str]) -> None:
        if sender is None:
            return
        for blob in blobs:
            put_newest(self._known, (sender.subject, sender.projects, blob), None, MAX_PROOFS)

    def missing(self, sender: Sender | None, tree: str, blobs: Iterable[str] = ()) -> set[str]:
        """Return the names among ``tree`` and ``blobs`` that the sender has not proved to possess.

        A ``sender`` of None may use any blob.
        """
        if sender is None or tree in sender.code:
            return set()
        who = (sender.subject, sender.projects)
        return {blob for blob in (tree, *blobs) if (*who, blob) not in self._known}
