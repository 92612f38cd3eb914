"""Reduces the gradients of all logical shards while the backward pass is still running.

Autograd reports each gradient as it is ready. It is copied into its bucket, and once the rank's
last shard has filled a bucket it is reduced in a thread, overlapping the rest of backward; the last
bucket has nothing to overlap with and is reduced inline. Buckets are exchanged in a fixed order,
since all ranks must do the same. On an accelerator the thread only queues
all of them on a stream of their own, and the host waits once, at the end.

The model is not wrapped: nothing has to be rebuilt when the ranks change, only the rows of the buckets. They follow the
model, which users freeze, unfreeze and change while they train.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor, nn

from distroml.errors import DistroMLError
from distroml.runtime.training.communication.backends.gloo import COLLECTIVE_TIMEOUT_S, RankGroup
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.communication.staging import Readback
from distroml.runtime.training.gradients.buckets import Bucket
from distroml.runtime.training.gradients.layout import Compressing, GradientLayout
from distroml.runtime.training.gradients.probe import GradientProbe
from distroml.runtime.training.gradients.reduction import Line
from distroml.runtime.training.gradients.reduction_thread import ReductionThread
from distroml.runtime.training.gradients.trained_parameters import TrainedParameters
from distroml.runtime.training.torch_compat import accumulation_hooks

MAX_LAYOUTS = 4
"""The maximum number of cached layouts. Adversarial networks freeze each other in turn, several times per step."""


@dataclass
class Magnitude:
    """A bound on the norm of the latest summed gradients, which the host can read without waiting for the device."""

    bound: float | None = None
    """An upper bound of the norm, non-finite exactly if a gradient is; None if it was not measured."""


class GradientSync:
    """Exchanges the gradients of one model among the ranks of one generation.

    Args:
        reduction: ``deterministic`` or ``fast``.
        line: the group that carries the buckets. The default is ``group``.
        magnitude: receives a bound on the summed gradients on an accelerator, without an extra wait.
    """

    def __init__(
        self,
        trained: TrainedParameters,
        group: RankGroup,
        shards: LogicalShards,
        reduction: str,
        line: Line | None = None,
        compressor: Compressing | None = None,
        magnitude: Magnitude | None = None,
        probe: GradientProbe | None = None,
    ) -> None:
        self._probe = probe or GradientProbe()
        self._trained, self._group, self._shards = trained, group, shards
        self._line: Line = line or group
        self._compressor, self._magnitude = compressor, magnitude
        self._readback: Readback | None = None
        self._confirm: Callable[[], object] = group.confirm
        self._fast = reduction == "fast"
        self.waited_s = 0.0
        """The total time that the training loop has waited for other ranks' gradients."""
        self.in_step = False
        """Whether ``train_step`` is running, in which case gradients must come from ``dist.backward``."""
        self._thread: ReductionThread | None = None
        self._row: int | None = None
        """Local index of the logical shard whose gradients are arriving; None outside
        ``Dist.backward``."""
        self._silent = self._adding = self._last = self._has_samples = False
        self._arrived: list[int] = []
        """How often each parameter's gradient has arrived in this pass. Reentrant checkpointing can exceed once."""
        self._missing: list[int] = []
        """Gradients still to come, by bucket."""
        self._used: list[bool] = []
        """Which parameters had a gradient in any shard of this rank in this exchange."""
        self._sparse: set[int] = set()
        """The indices of the parameters with sparse gradients."""
        self._next = 0
        """The index of the first bucket that has not been submitted."""
        self._notes: Tensor | None = None
        self._gathered: Tensor | None = None
        self._layouts: dict[tuple[int, ...], GradientLayout] = {}
        """Cached layouts, keyed by the ids of their parameters, with the most recently used last."""
        self._followed = trained.names
        self._layout = self._current_layout()

    def share_wait(self, readback: Readback, exchange_notes: Callable[[], object]) -> None:
        """Combine this exchange's GPU wait with that of ``readback``, and replace its confirmation barrier.

        Args:
            exchange_notes: the step's exchange of losses and flags. It returns only once all ranks have called it, so
                it can stand in for ``RankGroup.confirm``.
        """
        self._readback, self._confirm = readback, exchange_notes

    def follow_the_model(self) -> None:
        """Switch to the bucket layout of the currently trainable parameters.

        Call this after refreshing ``trained``, and before a step's notes and gradients are exchanged.
        """
        if self._followed is not self._trained.names:
            self._followed = self._trained.names
            self._layout = self._current_layout()

    def _current_layout(self) -> GradientLayout:
        key = tuple(map(id, self._followed))
        layout = self._layouts.pop(key, None) or self._new_layout()
        self._layouts[key] = layout
        if len(self._layouts) > MAX_LAYOUTS:
            self._layouts.pop(next(iter(self._layouts))).close()
        return layout

    def _new_layout(self) -> GradientLayout:
        # Only the exact sum in shard order is independent of the bucket layout.
        is_exact = not self._fast and self._compressor is None
        layout = GradientLayout(
            self._followed,
            self._shards,
            self._line,
            self._on_gradient,
            fast=self._fast,
            carries=self._line is self._group and self._compressor is None,
            by_layer=is_exact,
        )
        if self._compressor is not None:
            layout.sum = self._compressor.wrap(layout.sum, self._followed)
        return layout

    @property
    def carries_notes(self) -> bool:
        """Whether each shard's note (loss, counts and flags) can be sent with the gradients, saving an exchange."""
        return self._layout.carrier is not None

    def close(self) -> None:
        """Remove the hooks from the model, stop the reduction thread, and wait for queued exchanges."""
        if self._thread is not None:
            self._thread.end()
        for layout in self._layouts.values():
            layout.close()
            # A running exchange would write to memory that has been reused.
            layout.stream.finish(COLLECTIVE_TIMEOUT_S)

    # --- a backward pass ---------------------------------------------------------------------------------------

    def backward(
        self,
        loss: Tensor | None,
        place: int,
        *,
        silent: bool,
        adding: bool,
        last: bool,
        notes: Tensor | None = None,
    ) -> Tensor | None:
        """Run one micro-batch's backward pass for local shard ``place``, and exchange gradients after the ``last``.

        Args:
            loss: the loss, already divided by the global batch size since gradients are summed, or None if the part has
                none.
            silent: whether the part has no samples or targets, so that its gradients count as zeros.
            adding: whether to add to the gradients of an earlier part of the same shard.
            notes: the notes of this rank's shards, to send along with the gradients (see ``OrderedSum``).

        Returns:
            The notes of all shards, if ``notes`` were passed.

        Raises:
            CollectiveBroken: a rank was lost.
            DistroMLError: the model produces its gradients in an unsupported way.
        """
        layout = self._layout
        self._row, self._silent, self._adding, self._last = place, silent, adding, last
        self._arrived = [0] * len(layout.places)
        self._next, self._notes, self._gathered = 0, notes, None
        if place == 0 and not adding:
            self._begin_exchange(layout)
        self._has_samples |= not silent
        if last:
            self._missing = layout.expected()
        try:
            if loss is not None:
                loss.backward()
            self._zero_unused_gradients()
            if last and layout.buckets:
                self._finish()
                if self._compressor is not None and loss is not None:
                    self._compressor.accept(self._followed)
        except RuntimeError:
            self._group.check()  # autograd may have wrapped what its hook raised
            raise
        finally:
            self._row = None
            if self._thread is not None and last:
                self._thread.drain()
        return self._gathered

    def _begin_exchange(self, layout: GradientLayout) -> None:
        self._used = [False] * len(layout.places)
        self._has_samples = False
        self._sparse.clear()
        self._probe.begin()
        for bucket in layout.buckets:
            bucket.leave_to_holders()

    def _on_gradient(self, layout: GradientLayout, index: int, parameter: nn.Parameter) -> None:
        """Move a gradient that autograd has just accumulated into its bucket."""
        if layout is not self._layout:
            return
        row = self._row
        if row is None and not self.in_step:
            return  # a backward pass outside training, such as in an evaluation
        gradient = checked_gradient(parameter, expected=row is not None)
        if gradient is None:
            return
        assert row is not None
        number, place = layout.places[index]
        if number < self._next:
            raise self._extra_gradient_error(index)
        target = layout.buckets[number].target(row, place)
        if gradient.layout != torch.strided:
            self._sparse.add(index)
            gradient = gradient.to_dense()
        if self._silent:
            if not self._adding:
                target.zero_()
        elif self._adding or self._arrived[index]:
            target.add_(gradient)
        else:
            target.copy_(gradient)
        parameter.grad = None  # what comes next must not be added to it
        self._settle(index, number)

    def _extra_gradient_error(self, index: int) -> DistroMLError:
        return extra_gradient_error(self._followed[self._layout.parameters[index]])

    def _settle(self, index: int, number: int) -> None:
        """Record that the gradient of parameter ``index`` has arrived in bucket ``number``.

        In the rank's last micro-batch, this also starts reducing the buckets that are complete.
        """
        self._arrived[index] += 1
        if not self._last:
            return
        buckets = self._layout.buckets
        self._missing[number] -= 1
        while self._next < len(buckets) - 1 and self._missing[self._next] == 0:
            self._submit(buckets[self._next])
            self._next += 1

    def _zero_unused_gradients(self) -> None:
        """Record which parameters this part used, and fill in zero gradients for the others."""
        if not self._silent:
            self._used = [
                used or arrivals > 0
                for used, arrivals in zip(self._used, self._arrived, strict=True)
            ]
        if all(self._arrived):
            return
        assert self._row is not None
        for index, (number, place) in enumerate(self._layout.places):
            if not self._arrived[index]:
                if number < self._next:
                    raise self._extra_gradient_error(index)
                if not self._adding:
                    self._layout.buckets[number].target(self._row, place).zero_()
                self._settle(index, number)

    # --- the exchange ------------------------------------------------------------------------------------------

    def _finish(self) -> None:
        """Exchange the remaining buckets, and set each parameter's ``grad`` to its sum."""
        layout = self._layout
        if layout.usual is None and self._has_samples:
            layout.usual = [max(1, times) for times in self._arrived]
        has_unused = self._has_samples and not all(self._used)
        layout.buckets[-1].mark(float(has_unused))
        for bucket in layout.buckets[self._next : None if layout.stream.is_beside else -1]:
            self._submit(bucket)
        self._next = len(layout.buckets)
        marked = self._wait_for_device() if layout.stream.is_beside else self._exchange_the_rest()
        self._probe.all_are_finite = math.isfinite(marked)
        somewhere = self._used_anywhere() if marked else None
        self._group.check()
        for index, parameter in enumerate(layout.parameters):
            if somewhere is None or somewhere[index]:
                number, place = layout.places[index]
                parameter.grad = layout.buckets[number].gradient(place)
        for index in self._sparse:
            gradient = layout.parameters[index].grad
            if gradient is not None:
                layout.parameters[index].grad = gradient.to_sparse(1)

    def _exchange_the_rest(self) -> float:
        """Finish the exchange on the CPU, and return the summed marker.

        The marker is NaN if a rank has non-finite gradients, positive if a rank has unused parameters, and otherwise 0.
        """
        began_s = time.monotonic()
        self._drain()
        last = self._layout.buckets[-1]
        self._reduce(last, None)  # no computation is left to overlap with
        self.waited_s += time.monotonic() - began_s
        return float(last.marked)

    def _wait_for_device(self) -> float:
        """Wait once for all submitted GPU buckets and readbacks, and return the marker as ``_exchange_the_rest`` does."""
        buckets, stream = self._layout.buckets, self._layout.stream
        device = buckets[-1].rows.device
        readback = self._readback or Readback(device, self._group.wait_for)
        computed = _timed_event(device)  # this rank's own work must not count as waiting
        self._drain()
        with stream.after(computed):
            summed = _timed_event(device)
            largest = [bucket.largest() for bucket in buckets if self._magnitude is not None]
            marked, *largest = readback.request([buckets[-1].marked, *largest])
        readback.wait(self._group.check)
        began_s = time.monotonic()
        self._confirm()  # another rank's abort may have left garbage here
        self.waited_s += _seconds_between(computed, summed) + time.monotonic() - began_s
        if self._magnitude is not None:
            pairs = zip(largest, buckets, strict=True)
            self._magnitude.bound = sum(
                float(most) * math.sqrt(bucket.count) for most, bucket in pairs
            )
        return float(marked)

    def _drain(self) -> None:
        if self._thread is not None:
            self._thread.drain()
            if self._thread.failure is not None:
                raise self._thread.failure

    def _submit(self, bucket: Bucket) -> None:
        stream = self._layout.stream
        if self._thread is None:
            self._thread = ReductionThread(stream.enter_thread)
        self._thread.submit(partial(self._reduce, bucket, stream.mark()))

    def _reduce(self, bucket: Bucket, filled: torch.Event | None) -> None:
        layout = self._layout
        with layout.stream.after(filled):
            if self._probe.is_on:
                self._probe_bucket(bucket)
            if bucket is layout.carrier and self._notes is not None:
                self._gathered = layout.ordered.reduce_with_note(bucket, self._notes)
            else:
                layout.sum.reduce(bucket)

    def _probe_bucket(self, bucket: Bucket) -> None:
        """Probe a bucket for non-finite gradients. The last bucket's marker carries the result for all buckets."""
        for place in range(len(self._shards.mine)):
            self._probe.add(place, [bucket.arrived[place, : bucket.count - 1]])
        if bucket is self._layout.buckets[-1]:
            poison = self._probe.poison()
            if isinstance(poison, Tensor) or poison:
                bucket.arrived[:, bucket.count - 1].add_(poison)

    def _used_anywhere(self) -> list[bool]:
        """Return for each parameter whether any rank has a gradient, since optimizers treat None and zero differently."""
        gathered = self._group.all_gather(torch.tensor(self._used))
        anywhere: list[bool] = gathered.any(dim=0).tolist()
        return anywhere


def _timed_event(device: torch.device) -> torch.Event:
    event = torch.Event(device, enable_timing=True)
    event.record(torch.accelerator.current_stream())
    return event


def _seconds_between(earlier: torch.Event, later: torch.Event) -> float:
    """Return the seconds between two completed GPU events."""
    return earlier.elapsed_time(later) / 1000


def checked_gradient(parameter: nn.Parameter, *, expected: bool) -> Tensor | None:
    """Return the gradient that autograd has just accumulated, or None if a custom function produced none.

    Args:
        expected: whether ``dist.backward`` started the backward pass.

    Raises:
        DistroMLError: the pass was not expected, or a user's hook has already cleared the gradient.
    """
    if not expected:
        raise DistroMLError(
            "train_step must call dist.backward(loss), not loss.backward(): the other workers need the gradients."
        )
    if parameter.grad is None and _has_user_hook(parameter):
        raise DistroMLError(
            "An optimizer used and cleared a gradient within the backward pass, before the other workers had theirs. Let it "
            "step after dist.backward."
        )
    return parameter.grad


def _has_user_hook(parameter: nn.Parameter) -> bool:
    hooks = (accumulation_hooks(parameter) or {}).values()
    modules = (getattr(getattr(hook, "func", hook), "__module__", None) for hook in hooks)
    return not all(str(module).startswith("distroml.") for module in modules)


def extra_gradient_error(name: str) -> DistroMLError:
    """Return the error for a gradient that arrived more often than in the first pass, after its bucket was sent."""
    return DistroMLError(
        f"The gradients of '{name}' and its neighbours were computed more often in this backward pass than in the first one; use "
        "torch.utils.checkpoint with use_reentrant=False."
    )
