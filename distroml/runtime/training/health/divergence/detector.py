"""Detects a loss far above the recent ones, with pure functions so that all ranks and recoveries agree.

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
"""The default minimum rise of a spike, as a share of the usual loss or of its total decrease.

Near zero, a single hard sample can multiply the loss without doing harm.
"""


class History(Struct, frozen=True, omit_defaults=True):
    """The recent training losses of a run, against which spikes are detected."""

    losses: tuple[float, ...] = ()
    """The most recent losses, up to ``health.spike_window``."""
    first: float | None = None
    """The median of the run's first losses, or None until there are enough."""
    samples: float = 0.0
    """The size of the largest batch so far."""

    def after(self, loss: float, samples: float, rule: Health) -> History:
        losses, first = (*self.losses, loss)[-rule.spike_window :], self.first
        if first is None and len(losses) >= MIN_SPIKE_WINDOW:
            first = median(losses)
        return History(losses, first, max(samples, self.samples))


def spike_in(history: History, loss: float, samples: float, rule: Health) -> str:
    """Describe why ``loss``, from a batch of ``samples``, is a spike, or return an empty string."""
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
    """Describe a step's loss spike or non-finite gradients, or return an empty string.

    The loss is ignored unless ``has_counted``, that is, unless it averages over at least one sample or target.
    """
    if has_counted and (spike := spike_in(history, loss, samples, rule)):
        return spike
    if has_sound_gradients:
        return ""
    return f"the loss is {loss:.6g}, and its gradients are not finite"


def _largest_deviation(losses: Sequence[float]) -> float:
    """Return the largest distance of any loss from the median of its neighbors.

    A local median keeps a trend from counting as noise. The maximum is used because outliers are common and may be
    periodic.
    """
    last = len(losses) - MEDIAN_OF
    begins = (min(last, max(0, at - MEDIAN_OF // 2)) for at in range(len(losses)))
    return max(
        abs(loss - median(losses[begin : begin + MEDIAN_OF]))
        for loss, begin in zip(losses, begins, strict=True)
    )
