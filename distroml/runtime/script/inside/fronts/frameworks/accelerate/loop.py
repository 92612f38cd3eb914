"""The epoch loop for Accelerate, which marks step boundaries in each epoch's first prepared loader.

A newcomer starts in the epoch of its resume point and runs the loop body up to that loader, which then skips batches.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from types import FrameType
from typing import Any, NamedTuple

from torch.utils.data import IterableDataset

from distroml.model.layout.obstacles import NotResized, NotResumed, Obstacle, Unsupported
from distroml.runtime.script.inside import controller
from distroml.runtime.script.inside.fronts.frameworks.accelerate.sizing import Course
from distroml.runtime.script.inside.fronts.frameworks.accelerate.state import LoopState
from distroml.runtime.script.inside.fronts.frameworks.shared.batching import Batching
from distroml.runtime.script.inside.fronts.frameworks.shared.gradients import LeftGradients
from distroml.runtime.script.inside.fronts.frameworks.shared.hooking import guarded
from distroml.runtime.script.inside.fronts.frameworks.shared.saves import held_back
from distroml.runtime.script.inside.fronts.loops.sites import is_at_for
from distroml.runtime.script.inside.injected import callers
from distroml.runtime.script.inside.injected.hooks.table import IN_PLACE
from distroml.runtime.script.inside.probing import Need
from distroml.runtime.script.inside.state import counting, resizes
from distroml.runtime.script.inside.state.capture.optimizers import innermost
from distroml.runtime.script.inside.state.loaders import tracking
from distroml.runtime.script.inside.state.loaders.batches import Batches
from distroml.runtime.script.inside.state.loaders.persistent import PersistentLoaders
from distroml.runtime.script.inside.state.loaders.prepared import PreparedEpoch, why_not_resumable

LOADERS = (
    Need("accelerate.data_loader:DataLoaderShard.__iter__"),
    Need("accelerate.data_loader:DataLoaderDispatcher.__iter__"),
)
_SAVES = ("save", "save_model", "save_state")


class Position(NamedTuple):
    epoch: int
    batch: int
    batches: int | None
    """The loader's length, which ``skip_first_batches`` reduces, or None for a stream."""
    batching: Batching | None = None
    course: Course | None = None


class Loop:
    """The iterable that ``distroml.epochs`` returns when the script recovers in place.

    Args:
        items: yields the ``numbers``, and lets ``distroml.batches`` take the loop over.
    """

    def __init__(
        self, accelerator: Any, numbers: range, items: Iterable[int], frame: FrameType
    ) -> None:
        self._items = items
        self._accelerator, self._numbers, self._frame = accelerator, numbers, frame
        self._epoch = self._step = 0
        self._has_begun = self._awaits_loader = False
        self._persistent = PersistentLoaders()
        self._pass: PreparedEpoch | None = None
        self._batches: Batches | None = None
        """A strong reference that keeps the loader tracked between epochs."""
        self._checked: set[tuple[object, ...]] = set()
        self._fast_forwarding = ExitStack()
        place = controller.Accessors(self._place, self._go_to)
        self._own = LoopState(accelerator, frame, place, numbers)
        self._sizing = self._own.sizing
        models, optimizers = self._own.models(), accelerator._optimizers
        left = {"gradients": LeftGradients(models)} if len(optimizers) > 1 else {}
        self._state = controller.Inventory(
            models, optimizers, own={"loop": self._own}, shared=left, wrappers=accelerator._models
        )
        for need in LOADERS:
            IN_PLACE.steer(*need.place(), self._iterate)
        innermost(optimizers[0]).register_step_post_hook(self._count_step)

    def __len__(self) -> int:
        return len(self._numbers)

    def __iter__(self) -> Iterator[int]:
        numbers = self._items
        if self._has_begun:
            controller.fall_back(Unsupported.EPOCHS_REUSED())
        elif (
            _frames_up_to(self._frame) != [self._frame]
            or not is_at_for(self._frame)
            or counting.iterators_that_wait(__package__)
        ):
            controller.fall_back(Unsupported.EPOCHS_NOT_PLAIN())
        self._has_begun = True
        if point := controller.recovery.steer():
            numbers = self._epochs_from(point.position)
            self._fast_forwarding.enter_context(counting.enumerate_counts_skipped())
            self._fast_forwarding.enter_context(
                held_back(*((type(self._accelerator), name) for name in _SAVES))
            )
        try:
            for self._epoch in numbers:
                self._awaits_loader = True
                yield self._epoch
                if self._awaits_loader:
                    controller.fall_back(Unsupported.NO_PREPARED_LOADER())
        finally:  # also after break and return
            self._awaits_loader = False
            self._fast_forwarding.close()
            controller.recovery.end_of_training()

    def _epochs_from(self, position: Position) -> Iterator[int]:
        """Yield the epochs that remain. After a resize, only the first one's loader tells how many they are."""
        epoch = position.epoch
        is_resized = position.batching is not None and position.batching.is_resized
        if is_resized or resizes.current is not None:
            yield epoch
            epoch += 1
        yield from range(epoch, self._sizing.course.stop)

    def _count_step(self, *_: object) -> None:
        self._step += 1
        self._sizing.note_update()

    def _iterate(self, iterate: Callable[[Any], Iterator[Any]], loader: Any) -> Iterator[Any]:
        trains, self._awaits_loader = self._awaits_loader, False
        batches = iterate(loader)
        if trains and controller.recovery.is_active:
            with guarded(f"accelerate:{type(loader).__name__}"):
                batches = self._follow(loader, batches)
        if not trains:
            yield from batches
            return
        try:
            yield from batches
        finally:  # a function that has returned must not keep its tensors
            self._own.frames, self._pass = [self._frame], None

    def _follow(self, loader: Any, batches: Any) -> Any:
        """Wrap ``batches`` to mark step boundaries. Disable recovery in place if the loop or loader is unsupported."""
        if obstacle := self._why_not_followed(loader):
            controller.fall_back(obstacle)
            return batches
        tracking.stop_intercepting()
        self._pass = epoch = PreparedEpoch(loader, batches)
        self._batches = epoch.batches
        self._sizing.begin_epoch(loader)
        count = None if isinstance(loader.dataset, IterableDataset) else len(loader)
        return self._train(loader, epoch, count)

    def _resume(self, point: controller.ResumePoint, loader: Any, count: int | None) -> Position:
        """Return the position in this start's loader that stands for the one of ``point``."""
        saved, sizing = point.position, self._sizing
        is_resize = resizes.current is not None
        if is_resize and not (sizing.course.is_whole and (saved.course or sizing.course).is_whole):
            front = "an epoch of Accelerate that has begun with skip_first_batches"
            controller.recovery.restart(NotResized.FRONT_CANNOT_RESIZE(front=front))
        taken = sizing.resume(loader, count, saved)
        if self._epoch >= sizing.course.stop:
            controller.recovery.restart(NotResumed.BEYOND_LAST_STEP(step=point.step))
        moved = self._position(taken, count if is_resize else saved.batches)
        goal: Position = controller.move_goal(moved).position
        return goal._replace(epoch=self._epoch, batches=count)

    def _position(self, taken: int, count: int | None) -> Position:
        return Position(self._epoch, taken, count, self._sizing.batching, self._sizing.course)

    def _train(self, loader: Any, epoch: PreparedEpoch, count: int | None) -> Iterator[Any]:
        taken, is_idle = 0, True
        while True:
            if point := controller.recovery.resume_point():
                self._fast_forwarding.close()
                position = self._resume(point, loader, count)
                self._step, taken = point.step, position.batch
                counting.Skipped.count += taken
                controller.recovery.step_boundary(self._step, self._state, position)
            elif count != 0 and not epoch.has_ended and controller.recovery.is_between_steps:
                controller.recovery.check_for_saves()
                accumulated = self._accelerator.gradient_accumulation_steps
                is_last_epoch = self._epoch + 1 == self._sizing.course.stop
                if count and is_last_epoch and taken + accumulated >= count:
                    controller.recovery.before_last_step()
                self._sizing.look(self._step)
                position = self._position(taken, count)
                controller.recovery.step_boundary(self._step, self._state, position)
            step = self._step
            try:
                batch = next(epoch.iterator)
            except StopIteration:
                break
            taken += 1
            yield batch
            is_idle &= step == self._step and controller.recovery.is_between_steps
        if is_idle:
            controller.fall_back(Unsupported.EVALUATES_FIRST())

    def _why_not_followed(self, loader: Any) -> Obstacle | None:
        """Return why the loop over ``loader`` is unsupported, or None. Also record the script's frames."""
        frames = _frames_up_to(self._frame)
        if (
            not frames
            or not is_at_for(frames[-1])
            or any(frame.f_code.co_flags & inspect.CO_GENERATOR for frame in frames)
        ):
            return Unsupported.BATCHES_NOT_PLAIN()
        self._own.frames = frames
        site = frames[-1].f_code, frames[-1].f_lasti
        if site not in self._checked:
            self._checked.add(site)
            if others := counting.iterators_that_wait(__package__) - {"enumerate"}:
                return Unsupported.COUNTING_WRAPPER(wrapper=min(others))
        return why_not_resumable(loader)

    def _place(self) -> dict[str, Any]:
        assert self._pass is not None
        others = self._persistent.state_dict(but=[self._pass.batches])
        return {"training": self._pass.state_dict(), "others": others}

    def _go_to(self, place: dict[str, Any]) -> None:
        assert self._pass is not None
        self._persistent.load_state_dict(place["others"])
        self._pass.load_state_dict(place["training"], controller.as_on_first_rank)


def _frames_up_to(outermost: FrameType) -> list[FrameType]:
    """Return the script's stack frames from ``outermost`` inwards, or [] if it is not on the stack.

    Frames of DistroML, torch and progress bars are omitted.
    """
    frames: list[FrameType] = []
    others = ("distroml", "torch", *counting.PROGRESS_BARS)
    for frame in callers.frames():
        if callers.module_of(frame).partition(".")[0] not in others:
            frames.insert(0, frame)
        if frame is outermost:
            return frames
    return []
