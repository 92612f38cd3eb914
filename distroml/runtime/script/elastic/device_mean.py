"""Averages an accelerator's gradients on a stream beside backward, and gives the buckets' memory back afterwards."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from distroml.runtime.script.elastic.gradients import Places, SumOptions
from distroml.runtime.script.elastic.overlap import OverlappedMean
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.device import Stream, allocate
from distroml.runtime.training.gradients.buckets import Bucket
from distroml.runtime.training.torch_compat import version_of


class DeviceMean(OverlappedMean):
    """Averages over two ranks or more, whose devices are connected.

    An aborted sum leaves garbage, also on ranks that do not know of the abort yet, and the script must not see that. So
    the hosts meet between the wait for a sum and its use.
    """

    def __init__(
        self, group: RankGroup, parameters: list[nn.Parameter], options: SumOptions
    ) -> None:
        super().__init__(group, parameters, options)
        self._device = parameters[0].device
        self._beside = Stream(self._device)
        self._computing = torch.accelerator.current_stream(self._device)
        self._summed: torch.Event | None = None
        """Follows the last sum on the other stream."""

    def arrived(self, index: int) -> None:
        # Autograd orders other streams with this one only at the end of the pass.
        if torch.accelerator.current_stream(self._device) == self._computing:
            super().arrived(index)

    def average(self, touched: set[int]) -> None:
        try:
            super().average(touched)
        finally:
            self._join()
            for bucket in self._buckets:  # the optimizer needs as much for its step
                bucket.rows.untyped_storage().resize_(0)

    def _stamp(self, gradient: Tensor) -> object:
        return version_of(gradient)

    def _start_sum(self, bucket: Bucket, places: Places) -> None:
        if not (memory := bucket.rows.untyped_storage()).nbytes():
            allocate(memory, bucket.rows.nbytes)
            bucket.rows.zero_()
        self._fill(bucket, places)
        with self._beside.after(self._beside.mark()):
            try:
                self._sum.reduce(bucket)
            finally:
                self._summed = self._beside.mark()

    def _await_sums(self) -> None:
        if self._summed is not None:
            self._join()
            self._group.wait_for(torch.accelerator.current_stream(self._device))

    def _sum_now(self, buckets: dict[Bucket, Places]) -> None:
        for bucket, places in buckets.items():
            self._start_sum(bucket, places)
        if buckets:
            self._await_sums()
            self._group.barrier()

    def _join(self) -> None:
        """Let the present stream use the buckets again."""
        if self._summed is not None:
            torch.accelerator.current_stream(self._device).wait_event(self._summed)
            self._summed = None
