"""``distroml.steps``, a ``range`` that resumes at the job's last memory snapshot after a failure."""

from __future__ import annotations

import operator
from collections.abc import Iterable, Iterator
from typing import Any, SupportsIndex, TypeVar, overload

from distroml.errors import DistroMLError
from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.loops import starting
from distroml.runtime.script.inside.loops.options import Options
from distroml.runtime.script.inside.memory.state.batches import Epochs
from distroml.runtime.script.inside.memory.state.objects import ScriptObjects
from distroml.runtime.script.inside.memory.training import Training, begin
from distroml.runtime.script.inside.shared.counting import iterators_that_wait
from distroml.runtime.script.inside.shared.loaders.tracking import why_not_trackable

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

    Write ``for step in distroml.steps(1000, model=model, optimizer=optimizer)`` instead of ``range(1000)``. Outside a
    job, it yields the same numbers as that range.

    Args:
        bounds: ``stop``, or ``start`` and ``stop``, as for ``range``.
        every: the number of steps between snapshots. By default it is chosen so that snapshots take at most 3% of the
            time.
        batches: a data loader. Each item is then ``(step, batch)``, and the loader is iterated again after each epoch.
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
    return _run(numbers, every, None if batches is None else Epochs(batches), objects)


def _run(
    numbers: range, every: int | None, epochs: Epochs | None, objects: dict[str, Any]
) -> Iterator[Any]:
    training = _begin(every, epochs, objects)
    try:
        if training:
            training.recover(numbers.start, numbers.stop)
            numbers = range(training.resume(numbers.start), numbers.stop)
        for step in numbers:
            yield step if epochs is None else (step, epochs.take())
            if training:
                training.after(step + 1, is_due=step + 1 == numbers.stop)
    finally:
        if training:
            training.end()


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


def _begin(every: int | None, epochs: Epochs | None, objects: dict[str, Any]) -> Training | None:
    """Set up memory snapshots, or report why that is impossible and return None. All ranks decide the same."""
    if not starting.announce(Options("steps")):
        return None
    training = begin(every, _why_not_protected(epochs))
    if training is not None:
        if epochs is not None:
            epochs.track()
            training.verifier.watch_loaders()
        script_objects = ScriptObjects(objects, epochs)
        training.protect(script_objects.modules, script_objects.optimizers, script_objects)
    return training


def _why_not_protected(epochs: Epochs | None) -> str:
    if waiting := iterators_that_wait(__package__):
        return (
            f"its steps pass through {min(waiting)}, which would begin again; "
            "loop over distroml.steps itself, and pass a loader as batches="
        )
    return (epochs and why_not_trackable(epochs.loader)) or ""
