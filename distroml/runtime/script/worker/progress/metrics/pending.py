"""Packs the values that a script reports into records for the history. Pure."""

from __future__ import annotations

from distroml.runtime.control.messages import MAX_METRIC_NAMES, MetricRecord


class PendingValues:
    """A buffer that packs metric values into few records per step, preserving each metric's order.

    The history needs that order to distinguish a late point from the step at which a script resumed.
    """

    def __init__(self) -> None:
        self._rows: list[tuple[int, dict[str, float]]] = []
        self._last_row_of_step: dict[int, int] = {}
        self._last_row_of_name: dict[str, int] = {}

    def add(self, step: int, name: str, value: float) -> None:
        row = self._last_row_of_step.get(step, -1)
        if row < self._last_row_of_name.get(name, 0) or len(self._rows[row][1]) >= MAX_METRIC_NAMES:
            row = self._last_row_of_step[step] = len(self._rows)
            self._rows.append((step, {}))
        self._rows[row][1][name] = value
        self._last_row_of_name[name] = row

    def records(self, at: float) -> list[MetricRecord]:
        return [MetricRecord(step, 0, at, values) for step, values in self._rows]
