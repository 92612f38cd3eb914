"""Averages gradients while the backward pass is still running.

Which gradients a backward pass produces is known only at its end. The ranks therefore expect the same ones as in the
corresponding pass of the previous step, and send each bucket as soon as it is full. A bucket that turns out to be wrong
on any rank is sent again. ``.grad`` is written only at the end, and each element is summed in rank order, so a wrong
prediction costs time but does not change the result.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from functools import partial

from torch import Tensor, nn

from distroml.runtime.script.inside.elastic.gradients import (
    OCCASION,
    GradientMean,
    Places,
    SumOptions,
)
from distroml.runtime.script.inside.elastic.peers import gather
from distroml.runtime.script.inside.state.capture.digests import digests_of
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.threads import inside_torch
from distroml.runtime.training.gradients.buckets import Bucket
from distroml.runtime.training.gradients.reduction import SMALL_BYTES
from distroml.runtime.training.gradients.reduction_thread import ReductionThread
from distroml.runtime.training.torch_compat import accumulation_hooks

MAX_PASSES = 256
"""The maximum number of backward passes per step whose gradients are predicted for the next step."""


class OverlappedMean(GradientMean, ABC):
    """The base class for averaging gradients over two or more ranks during the backward pass.

    It decides when each bucket is sent; subclasses run the reductions concurrently.
    """

    def __init__(
        self, group: RankGroup, parameters: list[nn.Parameter], options: SumOptions
    ) -> None:
        super().__init__(group, parameters, options)
        self._expected: list[dict[Bucket, Places]] = []
        """The buckets predicted for each backward pass of a step, identical on all ranks."""
        self._passes = 0
        self._unsent: deque[tuple[Bucket, Places]] | None = None
        """The predicted buckets that the current pass has not sent yet, or None before it starts."""
        self._ready: set[nn.Parameter] = set()
        self._sent: dict[nn.Parameter, tuple[Tensor | None, object]] = {}
        """The gradients that were sent early, each with its ``_stamp`` of that time."""

    @property
    def overlaps(self) -> bool:
        return self._passes < len(self._expected) and bool(self._expected[self._passes])

    def arrived(self, index: int) -> None:
        self._group.check()
        unsent, parameter = self._begin(), self._parameters[index]
        # If another hook may still change this gradient, its bucket is not sent until the next gradient arrives.
        if len(accumulation_hooks(parameter) or ()) == 1:
            self._ready.add(parameter)
        while unsent and self._ready.issuperset(reversed(unsent[0][1].values())):
            self._send(*unsent.popleft())
        self._ready.add(parameter)

    @property
    def is_awaited(self) -> bool:
        return bool(self._unsent)

    def flush(self) -> None:
        self._send_the_rest()

    def end_step(self) -> None:
        del self._expected[self._passes :]
        self._passes = 0

    def average(self, touched: set[int]) -> None:
        try:
            self._begin()
            self._send_the_rest()
            changed_here = self._changed_since_sent()
            self._await_sums()
            used, changed = self._agree(touched, changed_here)
            needed, summed = self._places_of(used), self._sent.keys() - changed
            self._sum_now(
                {
                    bucket: places
                    for bucket, places in needed.items()
                    if not summed.issuperset(places.values())
                }
            )
            for bucket, places in needed.items():
                self._deliver(bucket, places, used)
            self._accept(used)
            self._expect_again(needed)
        finally:
            self._unsent, self._ready, self._sent = None, set(), {}

    def _begin(self) -> deque[tuple[Bucket, Places]]:
        """Start the current backward pass if necessary, and return its unsent buckets."""
        if self._unsent is None:
            expected = self._expected[self._passes] if self.overlaps else {}
            if expected:  # detects a diverged rank, on which the reductions would hang
                gather(self._group, OCCASION, b"")
            self._unsent = deque(expected.items())
        return self._unsent

    def _send_the_rest(self) -> None:
        while self._unsent:
            self._send(*self._unsent.popleft())

    def _send(self, bucket: Bucket, places: Places) -> None:
        self._start_sum(bucket, places)
        for parameter in places.values():
            gradient = parameter.grad
            self._sent[parameter] = gradient, None if gradient is None else self._stamp(gradient)

    def _changed_since_sent(self) -> set[nn.Parameter]:
        return {
            parameter
            for parameter, (gradient, stamp) in self._sent.items()
            if parameter.grad is not gradient
            or (gradient is not None and self._stamp(gradient) != stamp)
        }

    def _expect_again(self, needed: dict[Bucket, Places]) -> None:
        """Record this pass's buckets as the prediction for the next step."""
        # Error feedback depends on the loss scale, which is read at the end of the pass.
        if self._passes < MAX_PASSES and not self._options.compression.has_error_feedback:
            expected = needed if self._gains_by_overlap(list(needed)) else {}
            self._expected[self._passes : self._passes + 1] = [expected]
        self._passes += 1

    def _gains_by_overlap(self, buckets: list[Bucket]) -> bool:
        """Return whether to send these buckets early in the next step. All ranks must return the same value."""
        return True

    @abstractmethod
    def _stamp(self, gradient: Tensor) -> object:
        """Return a value that differs once the gradient has changed."""

    @abstractmethod
    def _start_sum(self, bucket: Bucket, places: Places) -> None:
        """Fill a bucket and start its sum, which follows those that were started before."""

    @abstractmethod
    def _await_sums(self) -> None:
        """Wait for all sums that were started."""

    @abstractmethod
    def _sum_now(self, buckets: dict[Bucket, Places]) -> None:
        """Fill and sum these buckets, so that they may be used on return."""


class ThreadedMean(OverlappedMean):
    """Averages CPU gradients in a background thread during the backward pass.

    While that thread is busy, no other thread may use the group's collectives.
    """

    _thread: ReductionThread | None = None

    @property
    def is_awaited(self) -> bool:
        return bool(self._unsent or self._sent)

    def flush(self) -> None:
        super().flush()
        self._await_sums()

    def close(self) -> None:
        if self._thread is not None:
            self._thread.end()
        self._thread = None

    def _gains_by_overlap(self, buckets: list[Bucket]) -> bool:
        # A reduction in shared memory has no network wait to hide, and would only take CPU time from the backward pass.
        early_bytes = sum(bucket.size_bytes for bucket in buckets[:-1])
        return early_bytes > SMALL_BYTES and not self._group.traffic.shares_memory

    def _stamp(self, gradient: Tensor) -> object:
        # Unlike torch's version counter, this notices writes through ``.data`` and numpy.
        return digests_of([gradient.to_dense().resolve_conj().resolve_neg()])

    def _start_sum(self, bucket: Bucket, places: Places) -> None:
        self._fill(bucket, places)
        self._thread = self._thread or ReductionThread(lambda: None)
        self._thread.submit(partial(self._sum_in_thread, bucket))

    def _sum_in_thread(self, bucket: Bucket) -> None:
        with inside_torch():  # an error within backward may end the script meanwhile
            self._sum.reduce(bucket)

    def _await_sums(self) -> None:
        if self._thread is not None:
            self._thread.drain()
            if self._thread.failure is not None:
                raise self._thread.failure

    def _sum_now(self, buckets: dict[Bucket, Places]) -> None:
        for bucket, places in buckets.items():
            self._fill(bucket, places)
            self._sum.reduce(bucket)
