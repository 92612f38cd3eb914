"""``distroml.steps``, a ``range`` that resumes at the job's last memory snapshot after a failure."""

from __future__ import annotations

import operator
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Any, NamedTuple, SupportsIndex, TypeVar, overload

from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from distroml.errors import DistroMLError
from distroml.model.layout.obstacles import NoSnapshot, NotResumed, Obstacle, one_of
from distroml.runtime.script.inside import controller, log
from distroml.runtime.script.inside.fronts.loops import sites
from distroml.runtime.script.inside.fronts.loops.data import first
from distroml.runtime.script.inside.fronts.loops.options import Options
from distroml.runtime.script.inside.fronts.loops.rounds import Entry, signs_of, why_another
from distroml.runtime.script.inside.fronts.loops.sites import Site
from distroml.runtime.script.inside.restore.rollback.training import Training
from distroml.runtime.script.inside.restore.rollback.warm.loop import WarmLoop
from distroml.runtime.script.inside.state.counting import iterators_that_wait
from distroml.runtime.script.inside.state.inventory import discovery
from distroml.runtime.script.inside.state.inventory.batches import Epochs, length_of
from distroml.runtime.script.inside.state.inventory.objects import ScriptObjects
from distroml.runtime.script.inside.state.loaders.tracking import why_not_trackable
from distroml.runtime.script.inside.state.variables.frames import Callers, is_in_loop, script_frames

T = TypeVar("T")


@overload
def steps(
    *bounds: SupportsIndex, every: int | None = None, batches: None = None, **objects: Any
) -> Iterator[int]: ...
@overload
def steps(
    *bounds: SupportsIndex, every: int | None = None, batches: Iterable[T], **objects: Any
) -> Iterator[tuple[int, T]]: ...
def steps(
    *bounds: SupportsIndex, every: int | None = None, batches: Any = None, **objects: Any
) -> Iterator[Any]:
    """Yield the remaining step numbers, and take memory snapshots from which training resumes after a failure.

    Write ``for step in distroml.steps(1000, model=model, optimizer=optimizer)`` instead of ``range(1000)``. Under plain
    python or torchrun, it yields the same numbers as that range.

    It counts the steps itself, so it also serves a script whose updates cannot be seen, such as those in a CUDA graph.
    Only the first such loop of a script is protected, and it cannot be combined with ``distroml.batches``.

    With ``start`` and ``batches``, a ``DataLoader`` over a map-style dataset skips to its position without loading samples,
    and other loaders read the skipped batches. Nothing is skipped if the script has restored the position itself. The
    order of an unbroken run cannot be recovered in this way if the sampler shuffles with torch's global generator, and
    neither can the random numbers of loader workers. The log says what was done.

    Args:
        bounds: ``stop``, or ``start`` and ``stop``, as for ``range``. A script that has loaded a checkpoint passes its
            step as ``start``, and the loop resumes from the checkpoint or the snapshot, whichever is newer.
        every: the number of steps between snapshots. By default it is chosen so that snapshots take at most 1.5% of the
            time.
        batches: a data loader. Each item is then ``(step, batch)``, and the loader is iterated again after each epoch.
            The batches begin where an unbroken run would be at ``start``, in the epoch that the script has set, if any.
            The loop calls ``set_epoch`` on the loader, its dataset and its samplers. Pass the loader itself: a wrapper
            around one with persistent workers is read again from its first epoch after a failure.
        objects: models, optimizers, and any other objects with ``state_dict`` and ``load_state_dict``.

    Raises:
        DistroMLError: an argument is invalid.
    """
    numbers = _range_of(bounds)
    Options("steps", every).check()
    if isinstance(batches, Iterator) or not isinstance(batches, Iterable | None):
        raise DistroMLError(
            f"distroml.steps needs a loader as batches=, which can be iterated once in each epoch, not a {type(batches).__name__}."
        )
    # Only now is the script outside of the ``for`` statement over these steps.
    is_nested = any(is_in_loop(frame.f_code, frame.f_lasti) for frame in script_frames())
    call = _Call(numbers, every, objects, sites.locate(), is_nested, len(bounds) > 1)
    return _run(call, None if batches is None else Epochs(batches))


class _Call(NamedTuple):
    numbers: range
    every: int | None
    objects: dict[str, Any]
    site: Site
    is_nested: bool
    has_start: bool
    """Whether the script names its first step, as one does that resumes from a save of its own."""


def _run(call: _Call, epochs: Epochs | None) -> Iterator[Any]:
    numbers, about_data = call.numbers, ""
    if epochs is not None:
        epochs, about_data = _place_data(call, epochs)
    loop, entry = _begin(call, epochs)
    step = next_step = min(numbers.start, numbers.stop)
    try:
        if loop and entry and not loop.is_rehearsing:
            step = next_step = _resume(loop.training, entry, epochs, about_data)
        while True:
            done = step - numbers.start
            rehearses = loop and step < numbers.stop and loop.wants_dry_step(done)
            if loop and entry and loop.is_dry and not rehearses:
                step = next_step = _resume(loop.rejoin(done), entry, epochs)
            if step >= numbers.stop:
                break
            next_step = step + 1
            yield step if epochs is None else (step, epochs.take())
            step += 1
            if loop and not loop.is_dry:
                loop.training.rereading_s = epochs.rereading_s if epochs else 0.0
                loop.training.after(step, entry, is_due=step == numbers.stop)
                loop.stepped()
    finally:
        if loop:
            loop.end()
        if epochs is not None:
            _earlier[:] = [_Earlier(epochs, next_step, call.objects)]


def _resume(training: Training, entry: Entry, epochs: Epochs | None, about_data: str = "") -> int:
    """Load the loop's snapshot if there is one, and return the number of the next step."""
    if epochs is not None:
        training.verifier.watch_loaders()
    _select_snapshot(training, entry)
    if about_data and training.label is None:
        training.say(about_data)
    return min(training.resume(entry.numbers.start, entry), entry.numbers.stop)


class _Earlier:
    """The last loop with ``batches=``, which the next one may continue. It keeps none of the script's objects alive."""

    def __init__(self, epochs: Epochs, next_step: int, objects: dict[str, Any]) -> None:
        self.next_step, loader = next_step, epochs.loader
        self.epochs = [epochs]
        """Its batches, as long as the script has the loader."""
        self.loader = _weakly(loader, lambda _: self.epochs.clear())
        self._data = _weakly(getattr(loader, "dataset", None)), length_of(loader)
        self._trained = [
            _weakly(value) for value in objects.values() if isinstance(value, nn.Module | Optimizer)
        ]
        epochs.pause()

    def had_other_data(self, loader: Any, objects: dict[str, Any]) -> bool:
        """Return whether it has trained some of these objects, but on other data."""
        dataset, length = self._data
        is_same = self.loader() is loader or (
            dataset() is getattr(loader, "dataset", loader) and length == length_of(loader)
        )
        known = {id(part) for reference in self._trained if (part := reference()) is not None}
        return not is_same and any(id(value) in known for value in objects.values())


_earlier: list[_Earlier] = []


def _weakly(value: Any, on_end: Callable[[Any], None] | None = None) -> Callable[[], Any]:
    try:
        return weakref.ref(value, on_end)
    except TypeError:  # a list, for example
        return lambda: value


def _place_data(call: _Call, epochs: Epochs) -> tuple[Epochs, str]:
    """Return the batches from the loop's first step on, and a sentence about where they begin."""
    numbers, loader = call.numbers, epochs.loader
    earlier = _earlier.pop() if _earlier else None
    paused = earlier.epochs.pop() if earlier and earlier.epochs else None
    if not numbers or not numbers.start:
        return epochs, ""
    done = first.count_before(numbers, length_of(loader), _updates(call.objects))
    if earlier and earlier.next_step <= numbers.start:
        is_next = earlier.next_step == numbers.start and earlier.loader() is loader
        if is_next and paused and paused.has_begun:
            paused.go_on(loader)
            return paused, ""
        if earlier.had_other_data(loader, call.objects):
            done = numbers.start - earlier.next_step
    scripts_epoch = epochs.numbers.scripts
    epochs.start, text = first.start_of(
        loader, numbers, done, scripts_epoch, is_in_loop=call.is_nested
    )
    return epochs, text


def _updates(objects: dict[str, Any]) -> set[int]:
    """Return the numbers of steps that the script's optimizers and schedulers have counted."""
    counts = set()
    for value in (*objects.values(), *discovery.find(objects, Callers().roots()).values()):
        with suppress(Exception):  # an optimizer's state may be anything
            if isinstance(value, Optimizer):
                states = value.state.values()
                counts.add(max(int(state["step"]) for state in states if "step" in state))
            # Some scripts step a scheduler once before they train.
            elif isinstance(value, LRScheduler) and value.last_epoch > 1:
                counts.add(value.last_epoch)
    return counts


def _select_snapshot(training: Training, entry: Entry) -> None:
    training.recover(entry.numbers.start, entry.numbers.stop)
    if training.label is not None:
        saved, step = training.position(), training.label.step
        own = (
            why_another(saved, entry, step)
            if isinstance(saved, Entry)
            else NotResumed.ANOTHER_LOOP(step=step)
        )
        if obstacle := training.agree(own, one_of):
            training.drop(obstacle)


def _range_of(bounds: tuple[SupportsIndex, ...]) -> range:
    try:
        numbers = range(*map(operator.index, bounds))
        if len(bounds) <= 2 and numbers.start >= 0 and numbers.stop <= log.LAST_STEP:
            return numbers
    except (TypeError, ValueError):
        pass
    arguments = ", ".join(
        type(bound).__name__ if not isinstance(bound, int | float) else repr(bound)
        for bound in bounds
    )
    raise DistroMLError(
        f"distroml.steps({arguments}) needs whole numbers, as range does: steps(1000, model=model), or steps(first, 1000, model=model)."
    )


def _begin(call: _Call, epochs: Epochs | None) -> tuple[WarmLoop, Entry] | tuple[None, None]:
    """Set up memory snapshots, or report why that is impossible. All ranks decide the same."""
    if not log.rank().takes_snapshots:
        return None, None
    if (
        loop := controller.begin_loop("distroml.steps", call.every, _why_not_protected(epochs))
    ) is None:
        return None, None
    if epochs is not None:
        epochs.track()
    if call.has_start:
        log.rank().tell("PrefersSave")
    objects = ScriptObjects(call.objects, epochs)
    loop.protect(objects)
    signs = signs_of(objects.modules, _updates(call.objects)) if call.is_nested else None
    return loop, Entry(call.numbers, call.site.lines, call.site.values, signs)


def _why_not_protected(epochs: Epochs | None) -> Obstacle | None:
    if waiting := iterators_that_wait(__package__):
        return NoSnapshot.WRAPPED_STEPS(wrapper=min(waiting))
    return why_not_trackable(epochs.loader) if epochs else None
