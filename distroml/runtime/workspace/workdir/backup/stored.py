"""Shares with a node's workers which of its files would survive the loss of the node.

One worker commits the directory, but only the worker whose script wrote a save knows its step. The committing worker
therefore lists the durable files on disk for the others.
"""

from __future__ import annotations

import contextlib
import heapq
import os
from typing import NamedTuple

import msgspec

from distroml.common.decoders import decode_json
from distroml.common.files import replacing
from distroml.errors import UNDECODABLE
from distroml.runtime.workspace.workdir.backup.ledger import Ledger
from distroml.runtime.workspace.workdir.detection import names
from distroml.runtime.workspace.workdir.layout import RunDirectory
from distroml.runtime.workspace.workdir.merge import Entries

MAX_FILES = 32
"""Number of newest files to list, separately for files that are named like a save and for the rest."""


class StoredFile(NamedTuple):
    """A committed file that this job wrote and that may be a save, since it does not look like a log or settings."""

    modified_ns: int
    is_named_like_a_save: bool


def note_stored(run: RunDirectory, ledger: Ledger, entries: Entries) -> None:
    """Record the newest of the durable ``entries`` for other workers. On a full disk, the old list remains."""
    files = [
        StoredFile(entry.modified_ns, names.suggests_state(path))
        for path, entry in entries.items()
        if entry.size_bytes and entry.modified_ns > ledger.inherited_ns
        if path not in ledger.logs and names.may_be_save(path)
    ]
    saves = heapq.nlargest(MAX_FILES, (file for file in files if file.is_named_like_a_save))
    others = heapq.nlargest(MAX_FILES, (file for file in files if not file.is_named_like_a_save))
    following = run.stored.with_suffix(f".{os.getpid()}")
    with contextlib.suppress(OSError), replacing(run.stored, following):
        following.write_bytes(msgspec.json.encode(sorted(saves + others, reverse=True)))


def stored_files(run: RunDirectory) -> list[StoredFile]:
    """Return the durable files recorded by ``note_stored``, newest first."""
    try:
        return decode_json(run.stored.read_bytes(), type=list[StoredFile])
    except (OSError, *UNDECODABLE):
        return []
