"""Averages a step's metrics over the ranks, and decides which value is reported as its loss.

The loss is what ``train_step`` returns under that name, else what it gave to ``dist.backward``. It
is shown, kept in checkpoints and compared by ``keep_best``. A ``ReduceLROnPlateau`` that the
runtime steps uses what was given to ``dist.backward``: all ranks have exchanged that before the
parameters change. If a rank is lost right after the update, its returned value is lost too, and the
others could neither compute the mean nor roll back.

Adapters may return a loss or a metric on some ranks only, so whether the ranks exchange never depends on what one of them returned.
"""

from __future__ import annotations

import hashlib
import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any

from distroml.errors import DistroMLError
from distroml.runtime.control.messages import MAX_METRIC_NAMES
from distroml.runtime.training.communication.metrics import as_metrics, first_of
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.runtime.training.communication.staging import Readback
from distroml.runtime.training.recovery.transfer import gather_values
from distroml.runtime.training.step.dist import Dist
from distroml.runtime.training.step.notes import StepTotals

MAX_METRICS_OF_STEP = MAX_METRIC_NAMES - 4
"""Limit on the user's metrics, in addition to loss, lr, step_time and throughput."""
CHECK_EVERY_N_STEPS = 64
"""The interval at which the returned loss is compared with the one passed to ``dist.backward``.

Most adapters return the same loss or none, and need no exchange for it in between.
"""
ROUNDING = 1e-6
"""The relative tolerance within which the returned loss equals the one passed to ``dist.backward``."""
HOLDS_METRICS = 128
"""Step flag that this rank holds metrics from the previous step, which have not been exchanged."""
EXPECTS_METRICS = 256
"""Step flag that forces an exchange after a generation's first step, if the run is new or has had metrics."""


class MetricExchange:
    """Averages the metrics that ``train_step`` returns across the ranks.

    Many adapters return no metrics, and should not pay for a round trip. So a rank holds back its first metrics until
    the next step, whose flags notify the other ranks. From then on, the ranks exchange metrics after every step.

    Args:
        may_differ: whether the ranks may return metrics in different steps. If not, nothing is held back.
    """

    def __init__(self, dist: Dist, *, may_differ: bool) -> None:
        self.dist, self._may_differ = dist, may_differ
        self._has_seen_metrics = False
        self._held: tuple[dict[str, float], int] = {}, 0

    @property
    def flags(self) -> int:
        """The flags that this rank adds to the next step."""
        return HOLDS_METRICS if self._held[0] else 0

    @property
    def may_hold(self) -> bool:
        """Whether any rank may be holding metrics."""
        return self._may_differ and not self._has_seen_metrics

    def is_due(self, metrics: Mapping[str, float], *, can_wait: bool) -> bool:
        """Return whether all ranks exchange after a step in which this one has returned ``metrics``."""
        return (self._has_seen_metrics or not can_wait) if self._may_differ else bool(metrics)

    def hold(self, metrics: dict[str, float], samples: int) -> None:
        """Store a step's metrics until ``average_held``, because the ranks do not exchange any after this step."""
        self._held = metrics, samples

    def average_held(self) -> dict[str, float]:
        """Return the means of the held metrics. All ranks must call this together."""
        held, self._held = self._held, ({}, 0)
        return self.average(*held, loss=None)[1]

    def average(
        self, metrics: dict[str, float], samples: int, loss: float | None, counted: float = 0.0
    ) -> tuple[float | None, dict[str, float]]:
        """Return the mean loss, if all ranks have one, and the mean of each metric over the ranks that have it.

        All ranks must call this together. Metrics are weighted by ``samples``, and the loss by ``counted``, the number
        of samples or targets that it averages over.
        """
        dist, order = self.dist, self.dist.shards.ranks_in_order
        rows = dist.all_gather(_row(metrics, samples, loss, counted))
        mean_loss, values = _means([rows[rank] for rank in order])
        means = dict(zip(sorted(metrics), values, strict=False))
        if len({row[0] for row in rows}) > 1:
            ranks = gather_values(dist.group, (metrics, samples), tuple[dict[str, float], int])
            means = _means_by_name([ranks[rank] for rank in order])
        self._has_seen_metrics |= bool(means)
        return mean_loss, first_of(means, MAX_METRICS_OF_STEP)


class StepMetrics:
    """Collects the metrics of one step as they become available.

    Args:
        step: the number of steps completed with this one.
        returned: the metrics from this rank's last call of ``train_step``.
        counted: the number of samples or targets over which that call's loss is averaged.
        whole: whether that call saw all of this rank's samples.
    """

    def __init__(
        self,
        totals: StepTotals,
        step: int,
        returned: Mapping[str, Any],
        counted: float,
        *,
        whole: bool,
    ) -> None:
        self._step, self._whole = step, whole
        self._returned, self._counted = returned, counted
        self.values = {"loss": totals.loss, **first_of(totals.metrics, MAX_METRICS_OF_STEP)}

    def add_returned(
        self, exchange: MetricExchange, samples: int, own_loss: bool | None, *, can_wait: bool
    ) -> bool | None:
        """Average the metrics that ``train_step`` returned over all ranks, and add them to ``values``.

        Args:
            samples: the number of samples that this rank's metrics cover.
            own_loss: the current value of ``RunControl.own_loss``.
            can_wait: whether the means may be deferred until the next step has ended.

        Returns:
            The updated value of ``own_loss``.

        Raises:
            CollectiveBroken: a rank was lost, so the means are unavailable.
            DistroMLError: a returned value is not a valid metric.
        """
        due = self._whole and (own_loss is None or self._step % CHECK_EVERY_N_STEPS == 0)
        needs_loss, room = due or own_loss, MAX_METRIC_NAMES - len(self.values) - 3
        loss, metrics = None, {}
        if needs_loss or self._returned.keys() - {"loss"}:
            returned = Readback().request_numbers(self._returned)  # one wait for the device
            loss = loss_in(returned)
            others = {name: value for name, value in returned.items() if name != "loss"}
            metrics = first_of(as_metrics(others, "train_step"), room)
        if not (needs_loss or exchange.is_due(metrics, can_wait=can_wait)):
            exchange.hold(metrics, samples)
            return own_loss
        try:
            loss, means = exchange.average(metrics, samples, loss, self._counted)
        except CollectiveBroken:
            if own_loss:
                del self.values["loss"]  # better to show no loss than a different kind
            raise
        self.values.update(first_of(means, room))
        return self._judge(loss, own_loss) if needs_loss or means else own_loss

    def _judge(self, loss: float | None, own_loss: bool | None) -> bool | None:
        """Use the returned ``loss`` if it differs from the backward loss, and return the updated ``own_loss``.

        ``loss`` is None unless all ranks returned one.
        """
        if self._whole:
            own_loss = loss is not None and not math.isclose(
                loss, self.values["loss"], rel_tol=ROUNDING
            )
        if own_loss and loss is None:
            del self.values["loss"]
        elif own_loss and loss is not None:
            self.values["loss"] = loss
        return own_loss


def loss_in(returned: Mapping[str, Any]) -> float | None:
    """Return the ``loss`` entry as a float, or None if it is missing or not a scalar."""
    if returned.get("loss") is None:
        return None
    try:
        return as_metrics({"loss": returned["loss"]}, "train_step")["loss"]
    except DistroMLError:
        return None


# --- what a rank sends the others --------------------------------------------------------------------------------


def _row(
    metrics: Mapping[str, float], samples: int, loss: float | None, counted: float
) -> list[float]:
    """Pack metrics into a fixed-length row, so that ranks can detect differing names; mismatched
    sizes would break the collective."""
    names = sorted(metrics)
    digest = hashlib.sha256(repr(names).encode()).digest()[:6]  # a float64 holds 6 bytes exactly
    sums = [metrics[name] * samples if samples else 0.0 for name in names]
    return [
        float(int.from_bytes(digest)),
        samples,
        0.0 if loss is None else samples,
        counted,
        0.0 if loss is None or not counted else loss * counted,
        *sums,
        *[0.0] * (MAX_METRIC_NAMES - len(sums)),
    ]


def _means(rows: Sequence[Sequence[float]]) -> tuple[float | None, list[float]]:
    """Return the mean loss and the mean metrics of the gathered rows, summed in row order.

    The loss is weighted by counts, and is None unless all ranks have one. Metrics are weighted by samples.
    """
    _, samples, with_loss, counted, loss, *sums = (
        sum(column) for column in zip(*rows, strict=True)
    )
    if not samples:
        return None, []
    mean = loss / (counted or 1.0) if with_loss == samples else None
    return mean, [total / samples for total in sums]


def _means_by_name(ranks: Sequence[tuple[dict[str, float], int]]) -> dict[str, float]:
    """Return each metric's mean over the samples of the ranks that have it."""
    sums: dict[str, float] = defaultdict(float)
    counts: dict[str, int] = defaultdict(int)
    for metrics, samples in ranks:
        for name, mean in metrics.items() if samples else ():
            sums[name] += mean * samples
            counts[name] += samples
    return {name: sums[name] / counts[name] for name in sorted(sums)}
