"""Collects one rank's evidence on whether the ranks train one model. The coordinator compares it among ranks. Pure."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from distroml.model.jobs.evidence.replicas import Comparisons, Series
from distroml.runtime.script.worker.progress import pipe

FRESH_S: Final = 30.0
"""How long all looks are reported after the last one. Ranks that do not wait for each other may be so far apart."""
MAX_SERIES, MAX_LOOKS = 16, 100


class ComparisonEvidence:
    """The reports of a script's checks (``injected.evidence.watching.replicas``) in one generation."""

    def __init__(self) -> None:
        self._series: dict[int, Series] = {}
        self._starts = 0
        self._found = Comparisons()
        self._looked_s, self._has_unjudged_look = 0.0, False
        self._reports: dict[bool, Comparisons] = {}

    def apply(self, message: pipe.Comparison, now_s: float) -> None:
        self._reports = {}
        match message:
            case pipe.LooksAgain():
                self._series, self._starts = {}, self._starts + 1
            case pipe.Grouped() if len(self._series) < MAX_SERIES:
                self._series[message.key] = Series(
                    # Steps of the same number in two loops must not be compared.
                    key=self._starts << 32 | message.key,
                    size=message.size,
                    line=message.line,
                    names=message.names,
                    optimizer_step=message.optimizer_step,
                    optimizer_state=message.optimizer_state,
                )
            case pipe.Looked(key=key, look=look) if series := self._series.get(key):
                looks = (*series.looks, look)[:MAX_LOOKS]
                self._series[key] = replace(series, looks=looks, marks=message.marks)
                self._looked_s, self._has_unjudged_look = now_s, True
            case pipe.Skipping(skips=skips):
                self._found = replace(self._found, skips=skips)
            case pipe.RepeatsOrder(same_order=same_order):
                self._found = replace(self._found, same_order=same_order)
            case pipe.Rounds(rounding=rounding):
                self._found = replace(self._found, rounding=rounding)
            case pipe.Repeatable(step=step):
                self._found = replace(self._found, repeatable_after=step)
                if self._has_unjudged_look:  # a warning may have waited for this
                    self._looked_s, self._has_unjudged_look = now_s, False
            case pipe.Repeats(repeat=repeat):
                self._found = replace(self._found, repeat=repeat)

    @property
    def goes_back_to(self) -> int | None:
        """The step from which the script is to repeat, if it has ended for that."""
        repeat = self._found.repeat
        return repeat.first.good_step if repeat and not repeat.is_over else None

    def report(self, now_s: float, *, has_ended: bool) -> Comparisons | None:
        """Return the report for the coordinator, or None if there is nothing to report."""
        if not self._series and self._found == Comparisons():
            return None
        is_whole = has_ended or now_s < self._looked_s + FRESH_S
        if is_whole not in self._reports:
            series = (each if is_whole else _brief(each) for each in self._series.values())
            self._reports[is_whole] = replace(self._found, series=tuple(series), is_whole=is_whole)
        return self._reports[is_whole]


def _brief(series: Series) -> Series:
    return Series(key=series.key, size=series.size, looks=series.looks[-1:])
