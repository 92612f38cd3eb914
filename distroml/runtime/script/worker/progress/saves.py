"""Finds a script's newest stored save and its step, from when the script saved and when the stored files were written. Pure."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from distroml.model.layout.script_facts import StoredSave
from distroml.runtime.workspace.workdir.backup.stored import StoredFile

MAX_SPANS = 1024
"""The number of save intervals remembered. A script may be many saves ahead of the stored one."""
MAX_SETUPS = 64
_SECOND_NS = 10**9


class _Span(NamedTuple):
    began_ns: int
    ended_ns: float
    step: int | None
    is_declared: bool


class SaveTimes:
    """The time intervals in which one rank was saving, used to map file timestamps to steps."""

    def __init__(self) -> None:
        self._spans: deque[_Span] = deque(maxlen=MAX_SPANS)
        self._started_ns, self._is_setting_up = 0, False
        self._setups: deque[range] = deque(maxlen=MAX_SETUPS)
        """The intervals from each start of the script to its first step."""
        self.revision = 0
        """A counter that increases whenever the result of ``newest`` may have changed."""

    def start(self, at_ns: int) -> None:
        """Record that a new process runs the script."""
        self.end(at_ns)
        self._started_ns, self._is_setting_up = at_ns, True

    def first_step(self, at_ns: int) -> None:
        """Record the script's first step. Earlier files, such as a downloaded model, are not checkpoints."""
        if self._is_setting_up:
            self._setups.append(range(self._started_ns, at_ns))
        self._is_setting_up = False
        self.revision += 1

    def begin(self, at_ns: int, step: int | None) -> None:
        """Record the start of a save. Files written until ``end`` belong to ``step``."""
        self._spans.append(_Span(at_ns, math.inf, step, is_declared=False))
        self.revision += 1

    def end(self, at_ns: int) -> None:
        """Record the end of the current save, if any."""
        if self._spans and self._spans[-1].ended_ns == math.inf:
            self._spans[-1] = self._spans[-1]._replace(ended_ns=at_ns)

    def declare(self, at_ns: int, step: int | None) -> None:
        """Record a call of ``distroml.saved``, after which files count as a checkpoint whatever their names."""
        self.end(at_ns)
        self._spans.append(_Span(self._started_ns, at_ns, step, is_declared=True))
        self.revision += 1

    def newest(self, stored: Sequence[StoredFile], known: Mapping[int, int]) -> StoredSave | None:
        """Return the newest stored checkpoint whose step is known, else the newest of all, or None.

        Args:
            stored: the stored files, newest first.
            known: the step of each checkpoint by its exact modification time, including those from other ranks and
                earlier starts.
        """
        undated = None
        for file in stored:
            span = self._span_of(file)
            step = known.get(file.modified_ns, span.step if span else None)
            if step is not None:
                return StoredSave(file.modified_ns, step)
            is_setup = any(
                _may_be_within(file, setup.start, setup.stop - 1) for setup in self._setups
            )
            if span or (file.is_named_like_a_save and not is_setup):
                undated = undated or StoredSave(file.modified_ns, None)
        return undated

    def _span_of(self, file: StoredFile) -> _Span | None:
        """Return the save interval in which ``file`` was written; the earliest if several share a clock tick."""
        spans = (span for span in self._spans if _may_be_within(file, span.began_ns, span.ended_ns))
        return next((span for span in spans if span.is_declared or file.is_named_like_a_save), None)


def _may_be_within(file: StoredFile, first_ns: int, last_ns: float) -> bool:
    """Return whether a file's time fits an interval. Some file systems, such as Lustre, round it down to a second."""
    cut_ns = 0 if file.modified_ns % _SECOND_NS else _SECOND_NS - 1
    return first_ns - cut_ns <= file.modified_ns <= last_ns
