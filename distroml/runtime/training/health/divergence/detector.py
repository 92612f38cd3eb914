"""Whether a loss is far above the recent ones. Pure, and of plain floats, so all ranks and all recoveries decide alike.

Losses are measured against a trailing median, which follows a falling loss and ignores outliers. The newest losses take no part in
it, or a loss that grows step by step would raise its own limit.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import median
from typing import Final

from msgspec import Struct

from distroml.spec.health import MIN_SPIKE_WINDOW, Health

MEDIAN_OF: Final = 9
NEWEST_IGNORED: Final = 5
MIN_RISE_SHARE: Final = 0.1
"""Of the usual loss, and of how far that has come down. Near zero, one hard sample multiplies a loss and does no harm."""


class History(Struct, frozen=True, omit_defaults=True):
    """The losses that a run has trained on."""

    losses: tuple[float, ...] = ()
    """The newest."""
    first: float | None = None
    """The median of the first ones; None until there are enough."""
    samples: float = 0.0
    """Of the largest batch."""

    def after(self, loss: float, samples: float, rule: Health) -> History:
        losses, first = (*self.losses, loss)[-rule.spike_window :], self.first
        if first is None and len(losses) >= MIN_SPIKE_WINDOW:
            first = median(losses)
        return History(losses, first, max(samples, self.samples))


def spike_in(history: History, loss: float, samples: float, rule: Health) -> str:
    """What is wrong with the loss of a batch of so many ``samples``; empty: nothing."""
    if not math.isfinite(loss):
        return f"the loss is {loss}"
    if rule.spike_factor is None or history.first is None:
        return ""
    settled = history.losses[:-NEWEST_IGNORED]
    usual, min_rise = median(settled[-MEDIAN_OF:]), rule.spike_min_rise
    if min_rise is None:
        min_rise = MIN_RISE_SHARE * max(abs(usual), history.first - usual)
    if loss <= usual + min_rise:
        return ""
    # The mean over a short batch, such as an epoch's last, is noisier.
    noise = _largest_deviation(settled) * math.sqrt(max(1.0, history.samples / max(1.0, samples)))
    limit = usual + max(min_rise, rule.spike_factor * noise)
    if loss <= limit:
        return ""
    return f"the loss is {loss:.6g}, where {usual:.4g} is usual and {limit:.4g} the limit"


def finding_in(
    history: History,
    loss: float,
    samples: float,
    rule: Health,
    *,
    has_counted: bool,
    has_sound_gradients: bool,
) -> str:
    """What is wrong with a step's loss or gradients; empty: nothing. A loss that counted nothing is not judged."""
    if has_counted and (found := spike_in(history, loss, samples, rule)):
        return found
    if has_sound_gradients:
        return ""
    return f"the loss is {loss:.6g}, and its gradients are not finite"


def _largest_deviation(losses: Sequence[float]) -> float:
    """From the median of its neighbours, so that a trend is no noise. The largest, since tails are heavy and may be periodic."""
    last = len(losses) - MEDIAN_OF
    begins = (min(last, max(0, at - MEDIAN_OF // 2)) for at in range(len(losses)))
    return max(
        abs(loss - median(losses[begin : begin + MEDIAN_OF]))
        for loss, begin in zip(losses, begins, strict=True)
    )
