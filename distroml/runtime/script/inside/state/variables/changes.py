"""What a scan or a restoration has found changed in a script's variables, and the protocol of what scans them."""

from __future__ import annotations

from collections import deque
from typing import NamedTuple, Protocol, runtime_checkable

adopted_names: deque[tuple[str, str]] = deque(maxlen=256)
"""The strings and paths that a restoration has replaced, each with the lost process's. They show which folder stands for which."""


class Changes(NamedTuple):
    """The names of the variables in which a scan has found a change."""

    late: list[str]
    """The changed variables that are too large to compare in every step, so the change may be older."""
    found: list[str]
    """All changed variables, if the scan was thorough."""


@runtime_checkable
class Scanning(Protocol):
    """A part of a rank's own state that watches the script's variables. It is scanned before each ``state_dict``."""

    def scan(self, *, is_thorough: bool) -> Changes: ...
