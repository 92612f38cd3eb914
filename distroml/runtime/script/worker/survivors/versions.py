"""Compares the code that a rank has imported with that of the other ranks, and with that of its earlier starts.

The ranks' workers compare through torch's store, where the first to import a file leaves its version.
"""

from __future__ import annotations

import hashlib
import socket
from collections.abc import Mapping, Sequence, Set
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import NamedTuple

import msgspec

from distroml.common.decoders import decode_json
from distroml.common.text.quantities import first_of
from distroml.model.layout.obstacles import GivenUp, Obstacle
from distroml.runtime.script.worker.processes.store.client import set_unless_set
from distroml.runtime.script.worker.progress.pipe import Imported

MAX_NAMED = 5
TIMEOUT_S = 10.0
PATIENCE_S = 0.1
"""How long the worker waits for a comparison before it looks after its script again."""
_PREFIX = "distroml/code/"


class Conflict(NamedTuple):
    """Two versions of one file."""

    name: str
    is_edit: bool
    """Whether the user has changed the file since one of them was read. Otherwise hosts may have different copies."""


def conflict_between(first: Imported, second: Imported) -> Conflict | None:
    """Return how two ranks differ in a file. They do not if the script may have generated it."""
    earlier, later = sorted((first, second), key=lambda file: file.read_ns)
    if earlier.checksum == later.checksum or (earlier.is_fresh and later.is_fresh):
        return None
    return Conflict(first.name, later.is_edit_of(earlier))


def verdict(conflicts: Sequence[Conflict], *, may_restart: bool) -> tuple[Obstacle | None, str]:
    """Return why all ranks must restart, or else what the user should know. That may be empty."""
    edited = first_of([conflict.name for conflict in conflicts if conflict.is_edit], MAX_NAMED)
    copies = first_of([conflict.name for conflict in conflicts], MAX_NAMED)
    if edited and may_restart:
        return GivenUp.CODE_EDITED(files=edited), ""
    if edited:
        return None, f"{edited} changed during the run, and the ranks run different versions; start the run again"  # fmt: skip
    return None, copies and f"the ranks run different versions of {copies}; give all hosts the same"


def news_of(code: Mapping[str, Imported], earlier: Mapping[str, Imported], again: Set[str]) -> str:
    """Return what the user should know about the edits that have reached one rank, or an empty string.

    Args:
        earlier: the ``code`` of the rank's earlier starts.
        again: the files that its present start has imported in two versions.
    """
    if again:
        names = first_of(sorted(again), MAX_NAMED)
        return f"{names} changed during the run, and a process of the script, such as a loader's worker, has imported the new version"
    edited = [name for name in code if name in earlier and code[name].is_edit_of(earlier[name])]
    names = first_of(edited, MAX_NAMED)
    return names and f"{names} changed during the run, and the restart has imported the new version"


class Comparison:
    """One rank's comparison with the others of its generation. A store that does not answer ends it.

    Args:
        store: the ``host:port`` of the generation's store.
    """

    def __init__(self, store: str) -> None:
        host, _, port = store.rpartition(":")
        self._address, self._count = (host.strip("[]"), int(port)), 0
        self._running: Future[list[Conflict]] | None = None

    def poll(self, files: Sequence[Imported]) -> list[Conflict]:
        """Return the newly found conflicts, given all files that the script has imported so far."""
        if self._running is None and len(files) > self._count:
            thread = ThreadPoolExecutor(1, "versions")
            self._running = thread.submit(self._compare, list(files[self._count :]))
            self._count = len(files)
            thread.shutdown(wait=False)
            with suppress(TimeoutError):
                self._running.result(PATIENCE_S)
        if self._running is None or not self._running.done():
            return []
        conflicts, self._running = self._running.result(), None
        return conflicts

    def _compare(self, files: list[Imported]) -> list[Conflict]:
        versions = [(file.name, file.checksum) for file in files]
        whole = hashlib.sha256(msgspec.json.encode(versions)).hexdigest()
        with (
            suppress(OSError, msgspec.DecodeError),
            socket.create_connection(self._address, TIMEOUT_S) as connection,
        ):
            # Most ranks have the same files, and leave the comparison to the first of them.
            own = repr(connection.getsockname()).encode()
            if set_unless_set(connection, {_PREFIX + whole: own}) == [own]:
                offered = {_PREFIX + file.name: msgspec.json.encode(file) for file in files}
                firsts = (
                    decode_json(value, type=Imported)
                    for value in set_unless_set(connection, offered)
                )
                return [*filter(None, map(conflict_between, firsts, files))]
        return []
