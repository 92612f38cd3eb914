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
from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.torch_compat import accumulation_hooks

MAX_LAYOUTS = 4
"""Most layouts that are kept. Two competing networks freeze each other in turn, several times per step."""


@dataclass
class Magnitude:
    """What the host knows of the newest summed gradients without asking their device."""

    bound: float | None = None
    """No smaller than their norm; not finite exactly if one of them is not. None: not measured."""


class GradientSync:
    """Exchanges the gradients of one model among the ranks of one generation.

    Args:
        reduction: ``deterministic`` or ``fast``.
        line: exchanges the buckets; None: the group does, as everything else.
        magnitude: gets that of the sums on an accelerator, with the wait for them.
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
        """For how long the step loop has waited for others in all."""
        self.in_step = False
        """Whether ``train_step`` is running: its gradients are those of all ranks."""
        self._thread: ReductionThread | None = None
        self._row: int | None = None
        """Local index of the logical shard whose gradients are arriving; None outside
        ``Dist.backward``."""
        self._silent = self._adding = self._last = self._has_samples = False
        self._arrived: list[int] = []
        """How often the gradient of each parameter has come in this backward pass: more than once under reentrant
        checkpointing."""
        self._missing: list[int] = []
        """Gradients still to come, by bucket."""
        self._used: list[bool] = []
        """Which parameters had a gradient in any shard of this rank in this exchange."""
        self._sparse: set[int] = set()
        """Those whose gradients are sparse tensors."""
        self._next = 0
        """The first bucket that is not yet on its way."""
        self._notes: Tensor | None = None
        self._gathered: Tensor | None = None
        self._layouts: dict[tuple[int, ...], GradientLayout] = {}
        """By the parameters in them, the one that was used last at the end."""
        self._followed = trained.names
        self._layout = self._layout_of_now()

    def share_wait(self, readback: Readback, exchange_notes: Callable[[], object]) -> None:
        """On an accelerator, let the wait for the sums serve ``readback`` too, and the step's notes confirm them.

        Args:
            exchange_notes: returns once all ranks have called it, as ``RankGroup.confirm``.
        """
        self._readback, self._confirm = readback, exchange_notes

    def follow_the_model(self) -> None:
        """To be called after ``trained`` was refreshed, before a step's notes and gradients are exchanged."""
        if self._followed is not self._trained.names:
            self._followed = self._trained.names
            self._layout = self._layout_of_now()

    def _layout_of_now(self) -> GradientLayout:
        key = tuple(map(id, self._followed))
        layout = self._layouts.pop(key, None) or self._new_layout()
        self._layouts[key] = layout
        if len(self._layouts) > MAX_LAYOUTS:
            self._layouts.pop(next(iter(self._layouts))).close()
        return layout

    def _new_layout(self) -> GradientLayout:
        # Only the exact sum in shard order has the same bits in any buckets.
        is_exact = not self._fast and self._compressor is None
        layout = GradientLayout(
            self._followed,
            self._shards,
            self._line,
            self._on_gradient,
            fast=self._fast,
            carries=self._line is self._group and self._compressor is None,
            by_layer=is_exact and arithmetic_flags.buckets_by_layer(),
        )
        if self._compressor is not None:
            layout.sum = self._compressor.wrap(layout.sum, self._followed)
        return layout

    @property
    def carries_notes(self) -> bool:
        """Whether a shard's note can ride along with the gradients instead of needing an exchange of its own."""
        return self._layout.carrier is not None

    def close(self) -> None:
        """Let go of the model."""
        if self._thread is not None:
            self._thread.end()
        for layout in self._layouts.values():
            layout.close()
            # What still runs would write into memory that has gone to others.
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
        """Backward pass of the shard at ``place``, or of a part of it; with the rank's last one, the exchange.

        Args:
            loss: already divided by the samples of the global batch: gradients are summed. None: this part has none.
            silent: the part holds no sample or target of the batch; its gradients count as zeros.
            adding: an earlier part of the same shard was here.
            notes: of all shards of this rank, to ride along with the last one (see ``OrderedSum``).

        Returns:
            The notes of all shards, where some were given.

        Raises:
            CollectiveBroken: a rank is gone. DistroMLError: the model does not do what an exchange needs.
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
            self._fill_gaps()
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
        """Autograd's hook: a gradient of ``parameter`` has been added up."""
        if layout is not self._layout:
            return
        row = self._row
        if row is None and not self.in_step:
            return  # such as an evaluation's own
        gradient = checked_gradient(parameter, expected=row is not None)
        if gradient is None:
            return
        assert row is not None
        number, place = layout.places[index]
        if number < self._next:
            raise self._came_too_often(index)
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

    def _came_too_often(self, index: int) -> DistroMLError:
        return extra_gradient_error(self._followed[self._layout.parameters[index]])

    def _settle(self, index: int, number: int) -> None:
        """Record that the bucket has this gradient. In the rank's last part, send the buckets that
        are complete."""
        self._arrived[index] += 1
        if not self._last:
            return
        buckets = self._layout.buckets
        self._missing[number] -= 1
        while self._next < len(buckets) - 1 and self._missing[self._next] == 0:
            self._submit(buckets[self._next])
            self._next += 1

    def _fill_gaps(self) -> None:
        """Parameters that this part did not use have gradient zero."""
        if not self._silent:
            self._used = [
                used or came > 0 for used, came in zip(self._used, self._arrived, strict=True)
            ]
        if all(self._arrived):
            return
        assert self._row is not None
        for index, (number, place) in enumerate(self._layout.places):
            if not self._arrived[index]:
                if number < self._next:
                    raise self._came_too_often(index)
                if not self._adding:
                    self._layout.buckets[number].target(self._row, place).zero_()
                self._settle(index, number)

    # --- the exchange ------------------------------------------------------------------------------------------

    def _finish(self) -> None:
        """Exchange what is not on its way yet, and give each parameter the sum of its gradients."""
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
        """Returns 0, unless some rank has parameters without a gradient; NaN if one has gradients that are not finite."""
        began_s = time.monotonic()
        self._drain()
        last = self._layout.buckets[-1]
        self._reduce(last, None)  # no computation is left to overlap with
        self.waited_s += time.monotonic() - began_s
        return float(last.marked)

    def _wait_for_device(self) -> float:
        """As ``_exchange_the_rest``, where all buckets were submitted: one wait for the sums and what the host needs of them."""
        buckets, stream = self._layout.buckets, self._layout.stream
        device = buckets[-1].rows.device
        readback = self._readback or Readback(device, self._group.wait_for)
        computed = _timed_event(device)  # this rank's own work must not count as waiting
        self._drain()
        with stream.after(computed):
            summed = _timed_event(device)
            largest = [one.largest() for one in buckets if self._magnitude is not None]
            marked, *largest = readback.request([buckets[-1].marked, *largest])
        readback.wait(self._group.check)
        began_s = time.monotonic()
        self._confirm()  # another rank's abort may have left garbage here
        self.waited_s += _seconds_between(computed, summed) + time.monotonic() - began_s
        if self._magnitude is not None:
            pairs = zip(largest, buckets, strict=True)
            self._magnitude.bound = sum(float(most) * math.sqrt(one.count) for most, one in pairs)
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
                self._look_at(bucket)
            if bucket is layout.carrier and self._notes is not None:
                self._gathered = layout.ordered.reduce_with_note(bucket, self._notes)
            else:
                layout.sum.reduce(bucket)

    def _look_at(self, bucket: Bucket) -> None:
        """What the probe has found in all buckets rides in the mark of the last."""
        for place in range(len(self._shards.mine)):
            self._probe.add(place, [bucket.arrived[place, : bucket.count - 1]])
        if bucket is self._layout.buckets[-1]:
            poison = self._probe.poison()
            if isinstance(poison, Tensor) or poison:
                bucket.arrived[:, bucket.count - 1].add_(poison)

    def _used_anywhere(self) -> list[bool]:
        """Which parameters have a gradient on any rank: an optimizer treats none and a zero differently."""
        gathered = self._group.all_gather(torch.tensor(self._used))
        anywhere: list[bool] = gathered.any(dim=0).tolist()
        return anywhere


def _timed_event(device: torch.device) -> torch.Event:
    event = torch.Event(device, enable_timing=True)
    event.record(torch.accelerator.current_stream())
    return event


def _seconds_between(earlier: torch.Event, later: torch.Event) -> float:
    """Of events that have ended."""
    return earlier.elapsed_time(later) / 1000


def checked_gradient(parameter: nn.Parameter, *, expected: bool) -> Tensor | None:
    """Return the gradient that autograd has just reported in ``train_step``, or None if a custom function gave it none.

    Args:
        expected: whether this is within ``dist.backward``.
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
    """The error for an extra gradient whose bucket was already sent; the usual count decides when it is sent."""
    return DistroMLError(
        f"The gradients of '{name}' and its neighbours were computed more often in this backward pass than in the first one; use "
        "torch.utils.checkpoint with use_reentrant=False."
    )
