"""The metrics of a step, and which number is its loss.

The loss is what ``train_step`` returns under that name, else what it gave to ``dist.backward``. It
is shown, kept in checkpoints and compared by ``keep_best``. A ``ReduceLROnPlateau`` that the
runtime steps uses what was given to ``dist.backward``: all ranks have exchanged that before the
parameters change. If a rank is lost right after the update, its returned value is lost too, and the
others could neither compute the mean nor roll back.

Scripts may return a loss on some ranks only, so whether the ranks exchange it never depends on what one of them returned.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Mapping, Sequence
from typing import Any

from distroml.errors import DistroMLError
from distroml.runtime.control.messages import MAX_METRIC_NAMES
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.runtime.training.communication.staging import Readback
from distroml.runtime.training.step.dist import Dist
from distroml.runtime.training.step.metrics import as_metrics, first_of
from distroml.runtime.training.step.notes import StepTotals

MAX_METRICS_OF_STEP = MAX_METRIC_NAMES - 4
"""Limit on the user's metrics, in addition to loss, lr, step_time and throughput."""
CHECK_EVERY_N_STEPS = 64
"""Most scripts return the loss that they gave to ``dist.backward``, or none, and need no exchange
for it. That is rechecked at this interval."""
ROUNDING = 1e-6
"""How much the two may differ, relative to their size, and be the same loss."""
MAX_SHOWN = 10
"""Metrics that an error names."""


class StepMetrics:
    """The metrics of one step, as they become known.

    Args:
        step: steps completed with this one.
        returned: by this rank's last call of ``train_step``.
        whole: whether that call saw all of this rank's samples.
    """

    def __init__(
        self, totals: StepTotals, step: int, returned: Mapping[str, Any], *, whole: bool
    ) -> None:
        self._step, self._whole = step, whole
        self._returned = returned
        self.values = {"loss": totals.loss, **first_of(totals.metrics, MAX_METRICS_OF_STEP)}

    def add_returned(self, dist: Dist, samples: int, own_loss: bool | None) -> bool | None:
        """Add the means over all ranks of what they returned.

        Args:
            samples: of the returned means on this rank.
            own_loss: whether ``train_step`` returns another loss than it gives to ``dist.backward``; None: not known yet.

        Returns:
            ``own_loss`` as this step shows it.

        Raises:
            CollectiveBroken: a rank is gone, and the means with it.
            DistroMLError: something returned is no metric, or other ranks returned others; the message names it.
        """
        due = self._whole and (own_loss is None or self._step % CHECK_EVERY_N_STEPS == 0)
        if not (due or own_loss or self._returned.keys() - {"loss"}):
            return own_loss
        returned = Readback().request_numbers(self._returned)  # one wait for all that a device has
        further = {name: value for name, value in returned.items() if name != "loss"}
        further = first_of(
            as_metrics(further, "train_step"), MAX_METRIC_NAMES - len(self.values) - 3
        )
        if not (further or due or own_loss):
            return own_loss
        row = _row(further, samples, loss_in(returned), dist.counted)
        try:
            rows = dist.all_gather(row)
        except CollectiveBroken:
            if own_loss:
                del self.values["loss"]  # better to show no loss than a different kind
            raise
        _check_same_names(rows, further, dist.rank)
        loss, means = _means([rows[rank] for rank in dist.shards.ranks_in_order])
        self.values.update(zip(sorted(further), means, strict=False))
        return self._judge(loss, own_loss)

    def _judge(self, loss: float | None, own_loss: bool | None) -> bool | None:
        """Take the returned ``loss`` if it differs; None: not all ranks returned one."""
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
    """The returned ``loss`` as a number. None: there is none, or it is not one number, such as the losses of all
    samples.
    """
    if returned.get("loss") is None:
        return None
    try:
        return as_metrics({"loss": returned["loss"]}, "train_step")["loss"]
    except DistroMLError:
        return None


# --- what a rank sends the others --------------------------------------------------------------------------------


def _row(
    further: Mapping[str, float], samples: int, loss: float | None, counted: float
) -> list[float]:
    """Pack metrics into a fixed-length row, so that ranks can detect differing names; mismatched
    sizes would break the collective."""
    names = sorted(further)
    digest = hashlib.sha256(repr(names).encode()).digest()[:6]  # a float64 holds 6 bytes exactly
    sums = [further[name] * samples if samples else 0.0 for name in names]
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
    """The means of the loss over what was counted (None unless all ranks have one), and of the metrics over all samples,
    summed in the order of the rows."""
    _, samples, with_loss, counted, loss, *sums = (
        sum(column) for column in zip(*rows, strict=True)
    )
    if not samples:
        return None, []
    mean = loss / (counted or 1.0) if with_loss == samples else None
    return mean, [one / samples for one in sums]


def _check_same_names(
    rows: Sequence[Sequence[float]], further: Mapping[str, float], rank: int
) -> None:
    """Raise on all ranks alike if they returned metrics of other names."""
    other = next((at for at, row in enumerate(rows) if row[0] != rows[rank][0]), None)
    if other is None:
        return
    names = sorted(further)
    shown = ", ".join(names[:MAX_SHOWN]) + ", ..." * (len(names) > MAX_SHOWN)
    raise DistroMLError(
        f"train_step returned different metrics on rank {other} than on rank {rank}, where it returned {shown or 'none'}. They are "
        "averaged over all workers, so return the same names on each of them, in the same steps."
    )
