"""Connects the watch over a script's losses, weights and pace to torch, and reports what it sees to the worker."""

from __future__ import annotations

import _thread
import atexit
import functools
import math
import os
import sys
import time

from ...hooks.features import OBSERVES
from ...hooks.table import WATCH
from .numerics import Numerics
from .pace import Pace
from .reader import Reader
from .replicas.hooks import Checks
from .stopwatch import TimedMethod
from .weights import Weights, plain

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from types import FrameType
    from typing import Any

    from ...hooks.imports import Imports
    from ...line import Line
    from .stopwatch import Stopwatch

TELL_S = 1.0
"""The interval at which the worker hears that all is well."""
SCALER_FRAMES = 12
"""How far above an optimizer's hook a gradient scaler is looked for."""
STARVING_SHARE = 0.2
"""The share of a step in a data loader from which the GPU is asked whether it runs out of work."""


def install(
    torch: Any,
    imports: Imports,
    line: Line,
    own_step: Callable[[], int | None],
    is_training: Callable[[], bool] = lambda: True,
) -> Watch | None:
    """Begin to watch, unless that is turned off, or this torch lacks something that is needed to do so unnoticed.

    ``Checks`` explains the last two arguments.
    """
    if not WATCH.is_on:
        return None
    try:
        frames = torch._C._dynamo.eval_frame
        skip = frames._FrameExecStrategy(frames._FrameAction.SKIP, frames._FrameAction.SKIP)

        def hide(*entries: Any) -> None:
            """Keep Dynamo from compiling some functions, and all that they call, within a compiled function."""
            for entry in entries:
                frames.set_code_exec_strategy(entry.__code__, skip)

        watch = Watch(torch, line.tell, own_step, is_training)
        watch.is_dry, watch.ring = line.is_dry, line.ring
        make_grads = _noting_losses(torch.autograd._make_grads, watch)
        hide(make_grads, Watch.stepped, Watch.saves, TimedMethod.__get__)
    except (AttributeError, TypeError):
        return None
    WATCH.replace(torch.autograd, "_make_grads", make_grads, OBSERVES)
    watch.time_waits(imports)
    watch.checks.install(imports, hide)
    atexit.register(watch.ends)
    return watch


def _noting_losses(make_grads: Callable[..., Any], watch: Watch) -> Callable[..., Any]:
    """Wrap the helper to which ``backward`` shows its roots, and which has returned when the backward pass runs."""

    @functools.wraps(make_grads)
    def noting(roots: Any, *arguments: Any, **named: Any) -> Any:
        try:
            gradients = make_grads(roots, *arguments, **named)
        except BaseException as error:
            error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next
            raise
        if sys._getframe(1).f_code.co_name != "backward":
            return gradients
        return watch.begins_backward(roots, gradients)

    return noting


class Watch:
    """The watch over one process. If anything in it fails, it ends, and the script goes on.

    Between two operations of a script, the processor's caches are cold, and each call of a function takes microseconds.
    A step on the CPU at which all is well and nothing is due therefore takes a short way.

    Args:
        own_step: returns the number of completed steps if the script's loop counts them, and otherwise None.
    """

    def __init__(
        self,
        torch: Any,
        tell: Callable[..., None],
        own_step: Callable[[], int | None],
        is_training: Callable[[], bool],
    ) -> None:
        self._torch, self._tell, self._own_step = torch, tell, own_step
        self.checks = Checks(torch, self, tell, own_step, is_training)
        self.is_dry: Callable[[], bool] = bool
        """Returns whether the script's steps are being discarded, so that their numbers mean nothing."""
        self.ring: Callable[[], object] = bool
        """Has the worker read the messages now."""
        self.on_backward: Callable[[Any], None] | None = None
        self._running_pass = torch._C._current_graph_task_id
        self._is_compiling = torch.compiler.is_compiling
        self._tracers = (
            self._is_compiling,
            torch.jit.is_tracing,
            torch._C._len_torch_dispatch_stack,
            torch._ops._len_torch_dispatch_stack_pre_dispatch,
        )
        """The functions that tell whether something records or replaces the operations on tensors."""
        self._without_overrides = torch._C.DisableTorchFunction
        self._pace, self._numerics, self._reader = Pace(), Numerics(), Reader(torch)
        self._weights = Weights(torch, self._reader)
        self._is_on = self._reads = True
        self._is_busy = self._has_loss = self._has_starved = False
        self._pid, self._trainer = 0, 0
        """The process that is watched, and its training thread during a step that is timed."""
        self.step = 0
        """The number of completed steps."""
        self._looked_step = self._passes = 0
        self._loop_counts = False
        """Whether the steps have the numbers of the script's loop, and not those of this process."""
        self.gpu: Any = None
        """The device on which the script trains, unless that is the CPU."""
        self._is_capturing: Callable[[], bool] = bool
        self._step_done: Any = None
        """An event after the last step's kernels, if that step waited long for its data."""
        self._told: object = (None, False)
        self._told_s = 0.0
        self._idle_until_s = 0.0
        """The time before which a finite step on the CPU needs no look, no report and no timing."""

    def time_waits(self, imports: Imports) -> None:
        """Time the calls in which the training thread waits for other ranks or for its data."""
        pace, torch = self._pace, self._torch

        def trains(_: object) -> bool:
            return _thread.get_ident() == self._trainer and not pace.backward.is_running()

        def trains_on_cpu(instance: object) -> bool:
            return self.gpu is None and trains(instance)  # a wait for a GPU returns at once

        def timed(owner: Any, name: str, stopwatch: Stopwatch, *, is_native: bool = False) -> None:
            def is_exact(instance: object) -> bool:
                # Native code would take the timed call for a subclass's override, and call it in a circle.
                return type(instance) is owner and trains_on_cpu(instance)

            if name in getattr(owner, "__dict__", ()):
                counts = is_exact if is_native else trains
                method = TimedMethod(owner, name, stopwatch, counts, self._is_compiling)
                WATCH.replace(owner, name, method, OBSERVES)

        def time_loaders(module: Any) -> None:
            for name in ("_SingleProcessDataLoaderIter", "_MultiProcessingDataLoaderIter"):
                timed(getattr(module, name, None), "_next_data", pace.loader)

        def time_buffers(module: Any) -> None:
            ddp = module.DistributedDataParallel
            timed(ddp, "_distributed_broadcast_coalesced", pace.collectives)

        def time_work(module: Any) -> None:
            timed(getattr(module, "Work", None), "wait", pace.collectives, is_native=True)

        def time_futures() -> None:
            timed(getattr(torch._C, "Future", None), "wait", pace.collectives, is_native=True)

        for name, install in (
            ("torch.utils.data.dataloader", time_loaders),
            ("torch.nn.parallel.distributed", time_buffers),
            ("torch.distributed", time_work),
        ):
            imports.after(name, functools.partial(WATCH.safely, install))
        WATCH.safely(time_futures)

    def begins_backward(self, roots: Any, gradients: Any) -> Any:
        """Note a backward pass, and return its initial gradients as a tuple whose end is the end of the pass."""
        stopwatch = self._pace.backward
        # A checkpointed block has a pass of its own.
        if (
            not self._is_on
            or self._running_pass() >= 0
            or (self._trainer and stopwatch.is_running())
        ):
            return gradients
        self.act(self._note_loss, roots)
        if self.on_backward is not None:
            self.act(self.on_backward, roots)
        if _thread.get_ident() == self._trainer and type(gradients) is tuple and stopwatch.start():
            return stopwatch.tuple_type(gradients)
        return gradients

    def stepped(self, optimizer: Any, *, is_new: bool) -> None:
        """Note an optimizer's step, which is part of the previous training step unless ``is_new``."""
        if is_new:
            completed = self._own_step()
            self.step = 1 + (self.step if completed is None else completed)
            self._loop_counts |= completed is not None
        if time.monotonic() < self._idle_until_s and id(optimizer) in self._weights.optimizers:
            self._numerics.stepped(self.step, applies=False)  # which matters only to a bad loss
        else:
            self.act(self._note_step, optimizer, is_new)

    def saves(self) -> None:
        """Look at the weights that the script saves, since they may be gone by the time it exits."""
        self.act(self._look_before_save)

    def first_bad_loss(self) -> int | None:
        """Return the step since which the loss has not been finite, if there is one. It waits briefly for the GPU."""
        self.act(self._reader.finish)
        return self._numerics.first_bad_step

    def ends(self) -> None:
        if self._pid:
            self.act(self._finish)

    def read(self, scalars: list[Any], then: Callable[[list[float]], None]) -> None:
        """Call ``then`` with the values that some tensors have now, once they have arrived. Call it within ``act``."""
        if self._reads:  # a loss that is not finite explains all else
            self._reader.read(
                [scalar if scalar.is_cpu else scalar.reshape(()).clone() for scalar in scalars],
                then,
            )

    def act(self, action: Callable[..., object], *arguments: Any) -> None:
        """Call a function that uses tensors, unless the script could notice that or the watch has ended."""
        if not self._is_on or self._is_busy or self.is_dry():
            return
        self._is_busy = True
        try:
            # A fork has its parent's weights, but neither the GPU nor the threads with which torch would read them.
            if WATCH.failure or self._pid not in (0, os.getpid()):
                self._end()
                return
            for is_active in self._tracers:
                if is_active():
                    return
            with self._without_overrides():
                if self.gpu is None:
                    action(*arguments)
                elif not self._is_capturing():
                    self._on_own_gpu(action, arguments)
        except Exception as error:
            WATCH.fail(error)
        finally:
            self._is_busy = False

    def _end(self) -> None:
        self._is_on, self._trainer = False, 0

    def _on_own_gpu(self, action: Callable[..., object], arguments: Any) -> None:
        """Act with the script's GPU as the current device. Freeing an event would open a context on any other one."""
        accelerator = self._torch.accelerator
        if accelerator.current_device_index() == self.gpu.index:
            action(*arguments)
        else:
            with accelerator.device_index(self.gpu.index):
                action(*arguments)

    def _next_step(self) -> int:
        """Return the number of the step under way. Until an optimizer steps, each backward pass counts as one."""
        completed = self._own_step()
        return 1 + ((self.step or self._passes) if completed is None else completed)

    def _uses(self, device: Any) -> None:
        if self.gpu is None and device.type != "cpu":
            self.gpu, module = device, getattr(self._torch, device.type, None)
            is_capturing = getattr(module, "is_current_stream_capturing", bool)
            current = self._torch.accelerator.current_device_index
            # Asking about another device, as of a script that never chooses its own, would open a context there.
            self._is_capturing = lambda: current() == device.index and is_capturing()

    def _note_loss(self, roots: Any) -> None:
        if self._idle_until_s and len(roots) == 1 and type(loss := roots[0]) is self._torch.Tensor:
            is_usual = loss.is_cpu and loss.dtype is self._torch.float32 and loss.dim() == 0
            if is_usual and math.isfinite(value := loss.item()):
                self._has_loss = True
                self._numerics.loss(self.step + 1, value, may_overflow=False)
                return
        self._idle_until_s = 0.0
        loss = plain(self._torch, roots[0]) if len(roots) == 1 else None
        if loss is None or loss.numel() != 1:
            return
        self._uses(loss.device)
        if self._is_capturing():
            return
        self._pid, self._has_loss = self._pid or os.getpid(), True
        if self._step_done is not None:
            self._has_starved, self._step_done = self._step_done.query(), None
        if not self._reads:
            return
        step, is_half = self._next_step(), loss.dtype is self._torch.float16
        self._passes += 1
        self._reader.read(
            [loss if loss.is_cpu else loss.reshape(()).clone()],
            lambda values: self._numerics.loss(step, values[0], may_overflow=is_half),
        )
        self._reader.poll()
        self._look_if_prompted()
        self._report()

    def _note_step(self, optimizer: Any, is_new: bool) -> None:
        if id(optimizer) not in self._weights.optimizers:
            self._weights.optimizers[id(optimizer)] = optimizer
            self._told_s = (
                0.0  # from the next report, the worker learns how the job numbers these steps
            )
            self._pid = self._pid or os.getpid()
            for group in optimizer.param_groups:
                for parameter in group["params"][:1]:
                    if plain(self._torch, parameter) is not None:
                        self._uses(parameter.device)
            if self._is_capturing():
                return
        if is_new:
            self._note_pace()
        if not self._reads:
            self._report()
            return
        step, groups = self.step, optimizer.param_groups
        has_gradients = any(p.grad is not None for group in groups for p in group["params"])
        applies = has_gradients and not _is_under_scaler()
        self._reader.read([], lambda _: self._numerics.stepped(step, applies=applies))
        if time.monotonic() >= self._weights.due_s:
            self._look(optimizer)
        self._reader.poll()
        self._look_if_prompted(optimizer)
        self._report()
        self._idle_until_s = 0.0
        if self.gpu is None and self._numerics.is_clear:
            due_s = self._told_s + TELL_S, self._weights.due_s, self._pace.due_s
            self._idle_until_s = min(due_s)

    def _note_pace(self) -> None:
        is_on_gpu = self.gpu is not None
        summary = self._pace.stepped(is_on_gpu=is_on_gpu, has_starved=self._has_starved)
        self._trainer = _thread.get_ident() if self._pace.is_timing else 0
        if summary is not None:
            self._tell("Paced", [*summary, self._has_loss, is_on_gpu])
            self._has_loss = False
        self._has_starved, self._step_done = False, None
        if is_on_gpu and self._pace.loading_share >= STARVING_SHARE:
            self._step_done = self._torch.accelerator.current_stream(self.gpu).record_event()

    def _look_if_prompted(self, stepping: object = None) -> None:
        is_new = self._looked_step < self.step
        if is_new and self._numerics.wants_look and self._weights.grants_look():
            self._look(stepping)

    def _look_before_save(self) -> None:
        if self._reads and self._looked_step < self.step and self._weights.grants_look():
            self._look()
            self._report()

    def _look(self, stepping: object = None) -> None:
        if self._numerics.has_lost_weights:
            return
        step = self._looked_step = self.step
        finite_step = step - (len(self._weights.optimizers) > 1)  # another may not have stepped yet
        self._weights.look(lambda bad: self._numerics.weights(step, finite_step, bad), stepping)

    def _finish(self) -> None:
        # After an exception, the GPU may be stuck, and a late exit could put the blame on another rank.
        if hasattr(sys, "last_value"):
            self._reader.poll()
            self.checks.looks.reader.poll()
        elif self._reads:
            # The script may have taken its GPU's memory away, and an illegal access would change the exit code.
            if self.step and self.gpu is None:
                self._look()
            self._reader.finish()
            self.checks.finish()
        self._told_s = 0.0
        self._report()

    def _report(self) -> None:
        now_s, told = time.monotonic(), self._numerics.finding()
        if told == self._told and now_s < self._told_s + TELL_S:
            return
        is_news, self._told, self._told_s = told != self._told, told, now_s
        finding, is_settled = told
        if finding is not None and is_settled and finding[0] != "passing":
            self._reads = False
        count = None if self._loop_counts else self.step
        self._tell("Checked", count, self._numerics.clear_step, finding, is_settled)
        if is_news:
            self.ring()


def _is_under_scaler() -> bool:
    """Return whether a gradient scaler makes this step, which a fused optimizer skips by itself after an overflow."""
    frame: FrameType | None = sys._getframe(3)
    for _ in range(SCALER_FRAMES):
        if frame is None:
            break
        if frame.f_code.co_filename.endswith("grad_scaler.py"):
            return True
        frame = frame.f_back
    return False
