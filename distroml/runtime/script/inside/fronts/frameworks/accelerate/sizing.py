"""The accumulation, the schedules and the length of an Accelerate loop whose number of ranks has changed.

The script has computed its schedule and its length before DistroML can give it another accumulation. So if the global
batch is kept, those get the values that the first ranks had.
"""

from __future__ import annotations

import math
import sys
import zlib
from collections.abc import Callable
from functools import partial
from pkgutil import resolve_name
from typing import Any, Final, NamedTuple

from distroml.runtime.control.worker_side.console import say
from distroml.runtime.script.inside import controller
from distroml.runtime.script.inside.fronts.frameworks.shared import resizing
from distroml.runtime.script.inside.fronts.frameworks.shared.batching import Batching, Split
from distroml.runtime.script.inside.fronts.frameworks.shared.overrides import Overrides
from distroml.runtime.script.inside.injected.hooks.table import IN_PLACE
from distroml.runtime.script.inside.patching import replaced
from distroml.runtime.script.inside.state import resizes
from distroml.runtime.script.inside.state.edits import edit, schedules
from distroml.runtime.training.torch_compat import STEP_COUNT

_NAMES: Final = ("the batch", "gradient_accumulation_steps")
_Keywords = list[dict[str, int]]


class Course(NamedTuple):
    """What an Accelerate loop passes on to later processes beside its ``Batching``."""

    can_adjust: bool
    """Whether the updates and the schedules have been seen to follow the Accelerator's accumulation."""
    is_whole: bool
    """Whether the loader is a prepared one, and no remainder from ``skip_first_batches``."""
    scheduler_steps: int
    """How often a prepared scheduler steps in each update. Accelerate steps it once for each process."""
    asked_stop: int
    stop: int
    """The number after that of the last epoch, as the script gives it and as it holds."""
    command: int
    """A checksum of the script's arguments."""


class Sizing:
    """Gives an Accelerator the accumulation that keeps its global batch. Create it after the script's variables are noted."""

    def __init__(self, accelerator: Any, overrides: Overrides, numbers: range) -> None:
        self._accelerator, self._overrides, self._numbers = accelerator, overrides, numbers
        self.batching: Batching | None = None
        command = zlib.crc32(repr(sys.argv[1:]).encode())
        self.course = Course(
            False, True, accelerator.num_processes, numbers.stop, numbers.stop, command
        )
        prepared = [wrapper.scheduler for wrapper in accelerator._schedulers]
        self._schedulers = [*dict.fromkeys([*prepared, *schedules.noted.values()])]
        self._own_keywords = self._keywords()
        self._accumulates = self._is_kept = False

    def begin_epoch(self, loader: Any) -> None:
        """Note the loader of an epoch. The first one gives the script's own batching."""
        if self.batching is None:
            accelerator = self._accelerator
            config = getattr(accelerator, "parallelism_config", None)
            ranks = accelerator.num_processes // getattr(config, "non_data_parallel_size", 1)
            accumulation = accelerator.gradient_accumulation_steps
            asked = Split(
                resizing.batch_of(loader), accumulation, 1 if accelerator.split_batches else ranks
            )
            self.batching = Batching.of_script(asked)
        is_whole = any(loader is prepared for prepared in self._accelerator._dataloaders)
        self.course = self.course._replace(is_whole=is_whole)

    def note_update(self) -> None:
        self._accumulates |= self._accelerator.step > 0  # only ``accumulate`` counts that up

    def look(self, step: int) -> None:
        """Find out whether another accumulation would work, at the boundary after ``step`` updates."""
        assert self.batching is not None
        # A scheduler that the script steps by itself may be stepped for each batch. Without accumulation, nothing shows that.
        most = step - (self.batching.used.accumulation == 1)
        wrappers = self._accelerator._schedulers
        following = [wrapper.scheduler for wrapper in wrappers if wrapper.step_with_optimizer]
        others = (scheduler for scheduler in self._schedulers if scheduler not in following)
        can_adjust = (
            self._accumulates
            and self._accelerator.gradient_accumulation_steps == self.batching.used.accumulation
            and all(getattr(scheduler, "last_epoch", 0) <= most for scheduler in others)
        )
        self.course = self.course._replace(can_adjust=can_adjust)
        if can_adjust:
            controller.observe_resizes()

    def resume(self, loader: Any, length: int | None, position: Any) -> int:
        """Take over the choices of the process that was at ``position``, and return the number of consumed batches."""
        assert self.batching is not None
        earlier, course, asked = position.batching, position.course, self.batching.asked
        can_adjust = course is not None and course.can_adjust
        now = resizing.choose(earlier, asked, may_adjust=can_adjust or resizes.current is None)
        if earlier is None or now.used.total != earlier.used.total:
            # Only the script's own values fit the schedule and the length that it has computed.
            now = Batching.of_script(asked, is_resized=now.is_resized)
        self._accumulates, taken = can_adjust, position.batch
        self._is_kept = now.is_resized and now == earlier
        if resizes.current is not None:
            move = resizing.Move(loader, length, (earlier, now), _NAMES)
            self._is_kept, taken = bool(move.kept_by), move.from_batch(taken)
        self.batching = now
        self._overrides.set(self._accelerator, _NAMES[1], now.used.accumulation)
        if course is not None:
            self.course = self.course._replace(can_adjust=can_adjust)
        if self._is_kept:
            self._keep_course(course, position.batches, length)
        return int(taken)

    def state_dict(self) -> tuple[_Keywords, _Keywords]:
        return self._own_keywords, self._keywords()

    def load_state_dict(self, saved: tuple[_Keywords, _Keywords] | None) -> None:
        """Give the schedules' functions the numbers that they had, unless the user has changed them since the resize."""
        is_resize = resizes.current is not None
        if is_resize:
            self._accelerator.step = 0
        if saved is None or not self._is_kept or not (is_resize or saved[0] == self._own_keywords):
            return
        for function, keywords in zip(self._functions(), saved[1], strict=False):
            function.keywords.update(keywords)
        if (
            is_resize
            and self._accelerator.is_main_process
            and not all(map(_is_on_course, self._schedulers))
        ):
            say(
                "distroml: the function of the script's schedule depends on the number of ranks, so the rates will differ "
                "from an unbroken run's. Give it its numbers through functools.partial, as Transformers does"
            )

    def _keep_course(self, course: Course, old_length: int | None, length: int | None) -> None:
        assert self.batching is not None
        own, asked, resize = self.course, self.batching.asked, resizes.current
        is_same = own.command == course.command and not (edit.current and edit.current.texts)
        stop = course.stop if own.asked_stop == course.asked_stop else own.asked_stop
        if resize is not None and old_length and length:
            old, new = (-(-count // asked.accumulation) for count in (old_length, length))
            epochs = course.asked_stop - self._numbers.start, len(self._numbers)
            # Both are what one number of steps needs, so the script has derived them from that.
            if (
                is_same
                and (epochs[0] - 1) * old < epochs[1] * new
                and (epochs[1] - 1) * new < epochs[0] * old
            ):
                stop = course.stop
        if resize is not None and stop != own.asked_stop:
            resize.kept_by += f", and the epochs stay {stop - self._numbers.start}"
        self.course = own._replace(scheduler_steps=course.scheduler_steps, stop=stop)
        if course.scheduler_steps != self._accelerator.num_processes:
            IN_PLACE.steer(
                resolve_name("accelerate.scheduler:AcceleratedScheduler"), "step", self._step
            )

    def _step(
        self, step: Callable[..., None], wrapper: Any, /, *arguments: Any, **named: Any
    ) -> None:
        """Step a prepared scheduler as often as the first ranks did."""
        if wrapper.split_batches or not (
            wrapper.step_with_optimizer and wrapper.gradient_state.sync_gradients
        ):
            step(wrapper, *arguments, **named)
            return
        scheduler = wrapper.scheduler
        with replaced(wrapper, "split_batches", True):  # then it steps once
            for _ in range(self.course.scheduler_steps):
                if (
                    not hasattr(scheduler, "total_steps")
                    or getattr(scheduler, STEP_COUNT) <= scheduler.total_steps
                ):
                    step(wrapper, *arguments, **named)

    def _functions(self) -> list[partial[float]]:
        return [
            function
            for scheduler in self._schedulers
            for function in getattr(scheduler, "lr_lambdas", ())
            if isinstance(function, partial)
        ]

    def _keywords(self) -> _Keywords:
        return [
            {name: value for name, value in function.keywords.items() if type(value) is int}
            for function in self._functions()
        ]


def _is_on_course(scheduler: Any) -> bool:
    """Return whether a restored scheduler's function gives the rate that its optimizer has."""
    if type(scheduler).__name__ != "LambdaLR":
        return True
    rate = scheduler.base_lrs[0] * scheduler.lr_lambdas[0](scheduler.last_epoch)
    return math.isclose(rate, scheduler.get_last_lr()[0])
