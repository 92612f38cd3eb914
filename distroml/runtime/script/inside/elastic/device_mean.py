"""Averages accelerator gradients on a side stream during backward, and frees the buckets afterwards."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from distroml.runtime.script.inside.elastic.gradients import Places, SumOptions
from distroml.runtime.script.inside.elastic.overlap import OverlappedMean
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.device import Stream, allocate
from distroml.runtime.training.gradients.buckets import Bucket
from distroml.runtime.training.torch_compat import version_of


class DeviceMean(OverlappedMean):
    """Averages gradients over the accelerators of two or more ranks, overlapped with the backward pass.

    An aborted reduction leaves garbage, even on ranks that have not noticed the abort yet. To hide that from the
    script, the hosts synchronize after waiting for a reduction and before using its result.
    """

    def __init__(
        self, group: RankGroup, parameters: list[nn.Parameter], options: SumOptions
    ) -> None:
        super().__init__(group, parameters, options)
        self._device = parameters[0].device
        self._side_stream = Stream(self._device)
        self._computing = torch.accelerator.current_stream(self._device)
        self._summed: torch.Event | None = None
        """The event recorded on the side stream after the last reduction."""

    def arrived(self, index: int) -> None:
        # Autograd orders other streams with this one only at the end of the pass.
        if torch.accelerator.current_stream(self._device) == self._computing:
            super().arrived(index)

    def average(self, touched: set[int]) -> None:
        try:
            super().average(touched)
        finally:
            self._join()
            for bucket in self._buckets:  # the optimizer step needs this memory
                bucket.rows.untyped_storage().resize_(0)

    def _stamp(self, gradient: Tensor) -> object:
        return version_of(gradient)

    def _start_sum(self, bucket: Bucket, places: Places) -> None:
        if not (memory := bucket.rows.untyped_storage()).nbytes():
            allocate(memory, bucket.rows.nbytes)
            bucket.rows.zero_()
        self._fill(bucket, places)
        with self._side_stream.after(self._side_stream.mark()):
            try:
                self._sum.reduce(bucket)
            finally:
                self._summed = self._side_stream.mark()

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
        """Make the current stream wait for pending reductions, so that it can use the buckets again."""
        if self._summed is not None:
            torch.accelerator.current_stream(self._device).wait_event(self._summed)
            self._summed = None
