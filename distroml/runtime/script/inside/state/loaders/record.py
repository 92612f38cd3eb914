"""The record of a loader's passes: the RNG states and variable values that a replay cannot derive."""

from __future__ import annotations

import pickle
from collections import defaultdict
from collections.abc import Callable
from typing import Any

from distroml.runtime.script.inside.state.capture.byte_logs import ByteLog

MAX_BYTES = 16 * 2**20
"""The size limit of a record. Each rank stores a copy of every rank's record."""

BEGIN, ITER = -4, -3
"""Record keys, used in place of a batch number, for the start of an epoch and for the ``iter(loader)`` call."""
FORKED, FACTS = -2, -1
"""Record keys for the fingerprints of the workers' initial data, and for totals of a whole pass."""

Moments = dict[int, dict[Any, Any]]


class Record:
    """An append-only log of the RNG states and variables that are needed to replay a loader.

    Entries are keyed by pass number and *moment*, which is a batch number or a special key such as ``BEGIN``. Each step
    replicates only new entries.
    """

    def __init__(self, entries: ByteLog | None = None) -> None:
        self.entries = entries or ByteLog("the position of a loader")

    @property
    def is_full(self) -> bool:
        return self.entries.size_bytes > MAX_BYTES

    def add(self, number: int, moment: int, values: dict[Any, Any]) -> None:
        """Record ``values`` for pass ``number`` at ``moment``, a batch number or special key. Later values win."""
        if values:
            self.entries.append(pickle.dumps((number, moment, values)))

    def only(self, keeps: Callable[[int, int], bool]) -> Record:
        """Return a copy with only the entries for which ``keeps(pass number, batch number or special key)`` is true."""
        entries = (entry for entry in self.entries.parts if keeps(*pickle.loads(entry)[:2]))
        return Record(ByteLog(self.entries.name, entries))

    def passes(self) -> dict[int, Moments]:
        """Return the recorded values by pass number, and then by batch number or special key."""
        by_pass: dict[int, Moments] = defaultdict(dict)
        for number, moment, values in map(pickle.loads, self.entries.parts):
            by_pass[number].setdefault(moment, {}).update(values)
        return by_pass
