"""The record of a loader's passes: the RNG states and variable values that a replay cannot derive."""

from __future__ import annotations

import pickle
from collections import defaultdict
from collections.abc import Callable
from typing import Any

from distroml.runtime.script.in_place.state.replicas import ByteLog

MAX_BYTES = 16 * 2**20
"""The size limit of a record. Each rank stores a copy of every rank's record."""

BEGIN, ITER = -4, -3
"""Special moments, in addition to batch numbers: the start of an epoch, and the ``iter(loader)`` call."""
FORKED, FACTS = -2, -1
"""Pseudo-moments for the fingerprints of the workers' initial data, and for facts about a whole pass."""

Moments = dict[int, dict[Any, Any]]


class Record:
    """An append-only log of a loader's inputs by pass and moment. Each step replicates only new entries."""

    def __init__(self, entries: ByteLog | None = None) -> None:
        self.entries = entries or ByteLog("the position of a loader")

    @property
    def is_full(self) -> bool:
        return self.entries.size_bytes > MAX_BYTES

    def add(self, number: int, moment: int, values: dict[Any, Any]) -> None:
        """Add values for a moment of the pass with this number. They take precedence over earlier ones."""
        if values:
            self.entries.append(pickle.dumps((number, moment, values)))

    def only(self, keeps: Callable[[int, int], bool]) -> Record:
        """Return a record of the entries whose pass and moment ``keeps`` accepts."""
        entries = (entry for entry in self.entries.parts if keeps(*pickle.loads(entry)[:2]))
        return Record(ByteLog(self.entries.name, entries))

    def passes(self) -> dict[int, Moments]:
        """Return the values by pass and moment."""
        by_pass: dict[int, Moments] = defaultdict(dict)
        for number, moment, values in map(pickle.loads, self.entries.parts):
            by_pass[number].setdefault(moment, {}).update(values)
        return by_pass
