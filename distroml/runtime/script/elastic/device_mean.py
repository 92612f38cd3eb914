"""``GradientMean`` on an accelerator: the exchange overlaps backward, and its memory is given back afterwards.

Which gradients a backward pass makes is known only at its end. So the ranks expect those of the same pass of the step before,
and send each bucket as soon as it is full. What turns out otherwise on any rank is sent again. ``.grad`` is not written before
the end, and each element is added in the order of the ranks, so a wrong expectation costs time and changes no bit.
"""

from __future__ import annotations

from collections import deque

import torch
from torch import Tensor, nn

from distroml.runtime.script.elastic.gradients import OCCASION, GradientMean, Places
from distroml.runtime.script.elastic.peers import gather
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.device import Stream, allocate
from distroml.runtime.training.gradients.buckets import Bucket
from distroml.runtime.training.gradients.compression.feedback import ErrorFeedback
from distroml.runtime.training.torch_compat import version_of
from distroml.spec import Compression

MAX_PASSES = 256
"""Backward passes of a step whose gradients are remembered for the next one."""

_Version = tuple[Tensor | None, int]


class DeviceMean(GradientMean):
    """For two ranks or more, whose devices are connected."""

    def __init__(
        self,
        group: RankGroup,
        parameters: list[nn.Parameter],
        device: torch.device,
        compression: Compression,
        feedback: ErrorFeedback,
    ) -> None:
        super().__init__(group, parameters, compression, feedback, group.on(device))
        self._device, self._beside = device, Stream(device)
        self._computing = torch.accelerator.current_stream(device)
        # Error feedback depends on the loss scale, which is read at the end of the pass.
        self.overlaps = not compression.has_error_feedback
        self._expected: list[dict[Bucket, Places]] = []
        """For each pass of a step; the same on all ranks."""
        self._passes = 0
        self._unsent: deque[tuple[Bucket, Places]] | None = None
        """What is still expected of the present pass; None: it has not begun."""
        self._came: set[nn.Parameter] = set()
        self._sent: dict[nn.Parameter, _Version] = {}
        self._summed: torch.Event | None = None
        """Follows the last sum on the other stream."""

    def arrived(self, index: int) -> None:
        # Autograd orders other streams with this one only at the end of the pass.
        if torch.accelerator.current_stream(self._device) != self._computing:
            return
        self._group.check()
        unsent = self._begin()
        # Not this gradient's bucket yet: the script's own hooks may still change it.
        while unsent and all(one in self._came for one in reversed(unsent[0][1].values())):
            self._reduce(*unsent.popleft())
        self._came.add(self._parameters[index])

    @property
    def is_awaited(self) -> bool:
        return bool(self._unsent)

    def flush(self) -> None:
        while self._unsent:
            self._reduce(*self._unsent.popleft())

    def end_step(self) -> None:
        del self._expected[self._passes :]
        self._passes = 0

    def average(self, touched: set[int]) -> None:
        try:
            self._begin()
            self.flush()
            self._await_sums()
            used, outdated = self._agree(touched, self._outdated())
            needed = self._places_of(used)
            for bucket, places in needed.items():
                if not all(one in self._sent and one not in outdated for one in places.values()):
                    self._reduce(bucket, places)
            if self._await_sums():
                self._group.barrier()
            for bucket, places in needed.items():
                self._deliver(bucket, places, used)
            self._accept(used)
            if self.overlaps and self._passes < MAX_PASSES:
                self._expected[self._passes : self._passes + 1] = [needed]
            self._passes += 1
        finally:
            self._join()
            self._unsent, self._came, self._sent = None, set(), {}
            for bucket in self._buckets:  # the optimizer needs as much for its step
                bucket.rows.untyped_storage().resize_(0)

    def _begin(self) -> deque[tuple[Bucket, Places]]:
        if self._unsent is None:
            expected = self._expected[self._passes] if self._passes < len(self._expected) else {}
            if expected:  # a rank that is elsewhere would leave the device waiting, with no error
                gather(self._group, OCCASION, b"")
            self._unsent = deque(expected.items())
        return self._unsent

    def _reduce(self, bucket: Bucket, places: Places) -> None:
        if not (memory := bucket.rows.untyped_storage()).nbytes():
            allocate(memory, bucket.rows.nbytes)
            bucket.rows.zero_()
        self._fill(bucket, places)
        self._sent |= {one: _version(one) for one in places.values()}
        with self._beside.after(self._beside.mark()):
            try:
                self._sum.reduce(bucket)
            finally:
                self._summed = self._beside.mark()

    def _outdated(self) -> set[nn.Parameter]:
        """Those whose gradients have changed since they were sent."""
        return {
            one
            for one, (gradient, version) in self._sent.items()
            if one.grad is not gradient or _version(one)[1] != version
        }

    def _await_sums(self) -> bool:
        """Wait for those that are under way; False if there are none.

        An aborted sum leaves garbage, also on ranks that do not know of the abort yet, and the script must not see that. So
        the hosts meet between this and any use of the sums.
        """
        if self._summed is None:
            return False
        self._join()
        self._group.wait_for(torch.accelerator.current_stream(self._device))
        return True

    def _join(self) -> None:
        """Let the present stream use the buckets again."""
        if self._summed is not None:
            torch.accelerator.current_stream(self._device).wait_event(self._summed)
            self._summed = None


def _version(parameter: nn.Parameter) -> _Version:
    gradient = parameter.grad
    return gradient, 0 if gradient is None else version_of(gradient)
