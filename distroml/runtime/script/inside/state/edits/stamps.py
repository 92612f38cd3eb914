"""Recognition of the values that only tell when and where a start ran, such as a dated folder. Pure."""

from __future__ import annotations

import functools
import re
import time
from typing import Final, NamedTuple

MAX_MINUTES: Final = 240
MIN_NAME_CHARACTERS: Final = 3
_STAMP: Final = "\0"
_UNITS: Final = (1, 10**3, 10**6, 10**9)
_GAP: Final = "[-_./ ]?"
_LONG_NUMBER: Final = re.compile(r"\d{10,}(?:\.\d+)?")


class Stamps(NamedTuple):
    """When a start ran its setup, and what its scheduler called the job and the host."""

    wall_s: tuple[float, float] = (0.0, -1.0)
    monotonic_s: tuple[float, float] = (0.0, -1.0)
    """Both clocks when the process began, and when the script came to its loop."""
    utc_offset_s: int = 0
    names: tuple[str, ...] = ()

    def has(self, number: float) -> bool:
        """Return whether a number is a reading of one of the clocks, or the number of the job."""
        first, last = self.wall_s
        if any(first - 1 <= number / unit <= last for unit in _UNITS):
            return True
        first, last = self.monotonic_s
        if type(number) is float and not number.is_integer():
            return first <= number <= last
        return first <= number / _UNITS[-1] <= last or self._is_name(str(number))

    def removed_from(self, text: str) -> str:
        """Return a text with one placeholder for each date, time and name of this start."""
        for name in sorted(filter(self._is_name, self.names), key=len, reverse=True):
            text = re.sub(rf"(?<!\d){re.escape(name)}(?!\d)", _STAMP, text)
        text = _LONG_NUMBER.sub(lambda at: _STAMP if self.has(float(at[0])) else at[0], text)
        pattern = _dates_and_times(self.wall_s, self.utc_offset_s)
        return pattern.sub(_STAMP, text) if pattern else text

    def _is_name(self, text: str) -> bool:
        return len(text) >= MIN_NAME_CHARACTERS and text in self.names


def differ_only_in_stamps(old: object, before: Stamps, new: object, now: Stamps) -> bool:
    """Return whether two settings are the same apart from the ``Stamps`` of their starts."""
    if isinstance(old, tuple) and isinstance(new, tuple):
        return len(old) == len(new) and all(
            differ_only_in_stamps(a, before, b, now) for a, b in zip(old, new, strict=True)
        )
    if isinstance(old, str) and isinstance(new, str):
        return old == new or before.removed_from(old) == now.removed_from(new)
    if isinstance(old, int | float) and isinstance(new, int | float) and old != new:
        return max(abs(old), abs(new)) < 2**64 and before.has(old) and now.has(new)
    return old == new


@functools.lru_cache(8)
def _dates_and_times(wall_s: tuple[float, float], utc_offset_s: int) -> re.Pattern[str] | None:
    """Return a pattern for the usual ways to write a moment of a period, in local time or UTC."""
    minutes = range(int(wall_s[0] // 60), int(wall_s[1] // 60) + 1)[:MAX_MINUTES]
    dates, hours, times = set[str](), set[str](), set[str]()
    for moment in (time.gmtime(60 * at + shift) for at in minutes for shift in {0, utc_offset_s}):
        written = functools.partial(_written, moment)
        year, month = written("(?:%Y|%y)"), written("(?:%m|%b|%B)")
        for day in (written(f"{month}{_GAP}%d"), written(f"%d{_GAP}{month}")):
            dates |= {f"{year}{_GAP}{day}", f"{day}(?:{_GAP}{year})?"}
        hours.add(written("%H"))
        # A number after another separator is no second, but perhaps a batch size.
        times |= {written(f"%H{gap}%M") + rf"(?:{gap}\d\d(?:[-_.]?\d{{6}})?)?" for gap in ("", "-", "_", ":", r"\.")}  # fmt: skip
    if not dates:
        return None
    date, hour, clock = (f"(?:{'|'.join(sorted(forms))})" for forms in (dates, hours, times))
    forms = rf"{date}[-_./ T]{{0,2}}(?:{clock}|{hour})", date, clock
    return re.compile(rf"(?<!\d)(?:{'|'.join(forms)})(?!\d)")


def _written(moment: time.struct_time, form: str) -> str:
    return time.strftime(form, moment)
