"""Decides when a script is calm: it makes steps, and has had nothing else to tell for a while. Pure.

Beside busy cores, each wakeup of the worker, its node and its launcher delays a step. While all ranks are calm, these
therefore look only every three seconds. Whatever is urgent wakes the worker at once, and ends the calm for all of them: the
script's exit or suspension, a message of the agent, and the bell that the script rings (``injected.line``).
"""

from __future__ import annotations

import math
from typing import Final

from distroml.common.wakeups import until_calm_round_s

QUIET_S: Final = 2.0
"""How long a script must have made steps without any news."""
LEAST_PAUSE_S: Final = 0.5
"""The time without a step that ends the calm, or twice a step's time if that is longer."""
LEAD_S: Final = 0.03
"""How long before its node a calm worker wakes, so that the node's report has its newest step."""
LEAST_HANG_LIMIT_S: Final = 120.0
"""The hang limit below which a step that is noticed one round late would matter."""


def may_be_calm(*, is_only_host: bool, hang_limit_s: float | None) -> bool:
    """Return whether a job's scripts may count as calm. Several hosts know only from frequent reports that all live."""
    return is_only_host and (hang_limit_s or math.inf) >= LEAST_HANG_LIMIT_S


def calm_pause_s(now_s: float) -> float:
    """Return the time until a calm worker's next poll. All workers of a host poll at once, and so delay one step."""
    return until_calm_round_s(now_s + LEAD_S)


class Calm:
    """The history of one script's polls, as far as it shows whether the script is calm."""

    def __init__(self) -> None:
        self._step: int | None = None
        self._stepped_s, self._quiet_since_s = -math.inf, math.inf

    def after_poll(self, now_s: float, step: int, step_s: float, *, has_news: bool) -> bool:
        """Take the result of a poll, and return whether the script is calm. ``step_s`` is its usual step time."""
        if self._step not in (None, step):
            self._stepped_s = now_s
        self._step = step
        is_stepping = now_s - self._stepped_s < max(LEAST_PAUSE_S, 2 * step_s)
        if has_news or not is_stepping:
            self._quiet_since_s = now_s
        return now_s - self._quiet_since_s >= QUIET_S
