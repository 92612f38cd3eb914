"""Totals across runs: faults, operations, recoveries, lost steps and violations."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from msgspec import Struct

from chaos.records import FaultBegan, Incident, Operation, Record, Violation


class Tally(Struct, kw_only=True):
    """Statistics accumulated over several runs."""

    runs: int = 0
    invalid: int = 0
    """The number of inconclusive runs."""
    faults: dict[str, int] = {}
    """The number of faults of each kind."""
    operations: dict[str, int] = {}
    """The number of operations with each outcome."""
    recoveries_ms: list[float] = []
    """The duration of each completed recovery during which no clock jumped."""
    unfinished: int = 0
    """The number of recoveries that another failure or the end of the job interrupted."""
    steps_lost: int = 0
    violations: dict[str, int] = {}
    """The number of violations per checker."""
    failed_seeds: list[int] = []

    def add(self, seed: int, history: Iterable[Record], violations: Sequence[Violation]) -> None:
        """Add a run to the totals."""
        faults, operations, broken = Counter(self.faults), Counter(self.operations), Counter(self.violations)  # fmt: skip
        self.runs += 1
        for record in history:
            match record:
                case FaultBegan(kind=kind):
                    faults[kind] += 1
                case Operation(outcome=outcome):
                    operations[outcome.value] += 1
                case Incident(
                    total_ms=total_ms, steps_lost=lost, recovered=recovered, ends_generation=True
                ):
                    self.steps_lost += lost or 0
                    self.unfinished += not recovered
                    if total_ms is not None:
                        self.recoveries_ms.append(total_ms)
        broken.update(violation.checker for violation in violations)
        self.faults, self.operations, self.violations = dict(faults), dict(operations), dict(broken)
        if violations:
            self.failed_seeds.append(seed)

    def __str__(self) -> str:
        times = sorted(self.recoveries_ms)
        at = f", p50 {quantile(times, 0.5):.0f} ms, p99 {quantile(times, 0.99):.0f} ms" if times else ""  # fmt: skip
        lines = [
            f"runs:        {self.runs}{f', {self.invalid} of them invalid' if self.invalid else ''}",
            f"faults:      {sum(self.faults.values())}: {_listed(self.faults)}",
            f"operations:  {sum(self.operations.values())}: {_listed(self.operations)}",
            f"recoveries:  {len(times)}{at}; {self.unfinished} were overtaken",
            f"steps lost:  {self.steps_lost}",
            f"violations:  {sum(self.violations.values())}{': ' if self.violations else ''}{_listed(self.violations)}",
        ]
        if self.failed_seeds:
            lines.append(f"seeds:       {', '.join(map(str, self.failed_seeds))}")
        return "\n".join(lines)


def quantile(ordered: Sequence[float], part: float) -> float:
    """Return the nearest-rank quantile of sorted values.

    Raises:
        ValueError: the sequence is empty.
    """
    if not ordered:
        raise ValueError("there is no value")
    return ordered[max(0, math.ceil(part * len(ordered)) - 1)]


def _listed(counts: dict[str, int]) -> str:
    ordered = sorted(counts.items(), key=lambda item: (-item[1], item[0]))
    return ", ".join(f"{name} {count}" for name, count in ordered)


def tallied(groups: Mapping[str, Sequence[str]]) -> str:
    """Return a line for each group that is not empty, which counts its names."""
    return "\n".join(
        f"{title}: " + ", ".join(f"{count} {name}" for name, count in Counter(names).most_common())
        for title, names in groups.items()
        if names
    )
