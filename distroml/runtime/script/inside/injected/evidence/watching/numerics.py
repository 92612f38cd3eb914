"""Decides from one rank's losses and weights whether its training is no longer finite. Pure.

A loss that is not finite is no fault by itself: a gradient scaler or the script may skip its batch. It counts if the
optimizer was given its gradients, if the weights are lost after it, or if all later losses are NaN too.
"""

from __future__ import annotations

import math

LASTING, LASTING_AT_END = 20, 5
"""The numbers of NaN losses in a row that no healthy run has: while it trains, and as its last ones."""


class Numerics:
    """The history of one rank's losses and weights, as far as a finding needs it. Events must come in order."""

    def __init__(self) -> None:
        self.finite_step = 0
        """The last step after which the weights were seen to be finite."""
        self._weights_step: int | None = None
        self._parameters = ""
        self._read_step = 0
        """The last step of which a loss was read."""
        self._first: tuple[int, str] | None = None
        """The step and the value with which an unbroken series of steps with a bad loss began."""
        self._applied: tuple[int, str] | None = None
        """The first bad loss whose gradients an optimizer was given."""
        self._nans, self._first_nan_step = 0, 0
        self._unapplied: tuple[int, str] | None = None
        """The first bad loss since the last optimizer step, if there is one."""
        self._last, self._has_loss = "", False
        """The newest loss since that step if it is bad, and whether there was any."""
        self._bad_step = 0

    def loss(self, step: int, value: float, *, may_overflow: bool) -> None:
        """Note the loss of a backward pass that is expected to belong to ``step``.

        Args:
            may_overflow: whether the loss has so few bits that scaling it can make it infinite.
        """
        self._has_loss, self._last = True, ""
        self._nans = self._nans + 1 if math.isnan(value) else 0
        if self._nans == 1:
            self._first_nan_step = step
        if not math.isfinite(value):
            self._last = "" if may_overflow and math.isinf(value) else repr(value)
            self._unapplied = self._unapplied or (step, repr(value))

    def stepped(self, step: int, *, applies: bool) -> None:
        """Note an optimizer's step. With ``applies``, it has used the gradients whatever their values."""
        if self._unapplied:
            self._first, self._bad_step = self._first or (step, self._unapplied[1]), step
            if applies and self._last:
                self._applied = self._applied or (step, self._last)
        elif self._has_loss and step > self._bad_step and self._weights_step is None:
            self._first = None
        if self._has_loss:
            self._read_step = step
        self._unapplied, self._last, self._has_loss = None, "", False

    def weights(self, step: int, finite_step: int, parameters: str) -> None:
        """Note a look at the weights after ``step``, which found the described ``parameters`` bad, or none.

        Args:
            finite_step: the last step that all optimizers had completed.
        """
        if self._weights_step is not None:
            return
        if parameters:
            self._weights_step, self._parameters = step, parameters
        else:
            self.finite_step = finite_step

    @property
    def has_lost_weights(self) -> bool:
        return self._weights_step is not None

    @property
    def first_bad_step(self) -> int | None:
        """The step with which the present series of bad losses began."""
        return first[0] if (first := self._first or self._unapplied) else None

    @property
    def is_clear(self) -> bool:
        """Whether no bad loss or weight awaits a verdict, so that further finite losses cannot change the finding."""
        is_bad = self._first or self._applied or self._unapplied or self._nans
        return not is_bad and self._weights_step is None

    @property
    def wants_look(self) -> bool:
        """Whether a bad loss has come since the weights were last seen to be finite."""
        if self._weights_step is not None:
            return False
        steps = [loss[0] for loss in (self._first, self._applied) if loss]
        if self._nans >= LASTING_AT_END:
            steps.append(self._first_nan_step - 1)
        return any(step > self.finite_step for step in steps)

    @property
    def clear_step(self) -> int:
        """The last step whose loss is known not to be the beginning of a finding that is still to come."""
        return min(self._read_step, self._first[0] - 1) if self._first else self._read_step

    def finding(self) -> tuple[list[object] | None, bool]:
        """Return the fields of a ``NotFinite`` as if the script ended now, and whether later steps leave it as it is."""
        if self._weights_step is not None:
            loss = self._first or self._unapplied
            is_settled = loss is not None or self._read_step > self._weights_step
            return self._fields("lost", loss), is_settled
        if self._nans >= LASTING_AT_END:
            return self._fields("lasting", (self._first_nan_step, "nan")), self._nans >= LASTING
        if self._applied is not None:
            is_over = self._first is None or self._read_step >= self._applied[0] + 2 * LASTING
            return self._fields("passing", self._applied), is_over and not self.wants_look
        return None, False

    def _fields(self, course: str, loss: tuple[int, str] | None) -> list[object]:
        step, value = loss or (None, "")
        # Later looks are no news about a loss that has passed.
        finite_step = min(self.finite_step, step or 0) if course == "passing" else self.finite_step
        return [course, step, value, finite_step, self._weights_step, self._parameters]
