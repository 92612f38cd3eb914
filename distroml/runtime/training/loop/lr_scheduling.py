"""Decides whether the runtime or the user's code steps the learning-rate scheduler.

If both did, it would advance twice. User code may step it only every few steps or once per epoch, when the runtime
would already have stepped it many times. So the adapter's code is inspected before the first step, unless the adapter
declares ``steps_scheduler``.
"""

from __future__ import annotations

import dis
from collections.abc import Iterable, Iterator, Mapping
from types import CodeType, FunctionType
from typing import Any

from torch.optim.lr_scheduler import ReduceLROnPlateau

from distroml.errors import DistroMLError
from distroml.runtime.training import torch_compat
from distroml.runtime.training.state import guesses

SchedulerPositions = tuple[tuple[object, object], ...]
_DECLARE = "write steps_scheduler = True in the adapter's class"


def calls_step(adapter: object, scheduler: object) -> bool:
    """Return whether the adapter's methods contain a ``.scheduler.step`` that may refer to ``scheduler``.

    The adapter's own ``self.scheduler`` may be something else, such as the noise schedule of a diffusion model.
    """
    is_attribute = getattr(adapter, "scheduler", None) is scheduler
    methods = (
        getattr(member, "__func__", member)
        for kind in type(adapter).__mro__
        for member in vars(kind).values()
    )
    return scheduler is not None and any(
        _mentions_step(method.__code__, of_self=is_attribute)
        for method in methods
        if isinstance(method, FunctionType)
    )


def places(scheduler: Any) -> SchedulerPositions:
    """Return the step counters of a scheduler and its nested schedulers, which every ``step`` changes."""
    return tuple(
        (getattr(inner, torch_compat.STEP_COUNT, None), getattr(inner, "last_epoch", None))
        for inner in schedulers_in(scheduler)
    )


def is_declared(adapter: object) -> bool:
    """Return whether the adapter declares that it steps its scheduler itself."""
    return getattr(adapter, "steps_scheduler", False) is True


def is_stepped_by(adapter: object, scheduler: object) -> bool:
    """Return whether the adapter steps the scheduler itself, and log it if that is inferred from its code."""
    if is_declared(adapter):
        return True
    if is_read := calls_step(adapter, scheduler):
        guesses.decided(
            "scheduler",
            "the adapter's code calls scheduler.step(), so the runtime does not step the scheduler.",
        )
    return is_read


def check_first_call(steps_done: int) -> None:
    """Warn if the adapter's first call of ``step`` comes after the runtime has stepped the scheduler."""
    if steps_done > 0:
        guesses.unsure(
            "scheduler",
            f"The adapter stepped the learning-rate scheduler for the first time when {steps_done} steps were done, and the runtime "
            "had stepped it after each of them.",
            "The runtime stops doing so, but the schedule stays that far ahead.",
            f"To have only the adapter step it, {_DECLARE} and submit the job again.",
        )


def check_ranks_step_alike(scheduler: Any, shards: int) -> None:
    """Warn if ``train_step`` has stepped a scheduler by a value that may differ between ranks.

    Args:
        shards: the number of logical shards in each batch.
    """
    if shards > 1 and any(
        isinstance(inner, ReduceLROnPlateau) for inner in schedulers_in(scheduler)
    ):
        guesses.unsure(
            "plateau",
            "train_step steps a ReduceLROnPlateau, whose value must be the same on all ranks, unlike a rank's own loss.",
            "The job fails if the ranks' learning rates come to differ.",
            f"If the value is the same, {_DECLARE}. Otherwise leave the call out: the runtime uses the mean loss of the whole batch.",
        )


def check_needs_no_loss(scheduler: Any, strategy: str) -> None:
    """Raise ``DistroMLError`` if stepping ``scheduler`` requires the loss of the whole batch."""
    if any(isinstance(inner, ReduceLROnPlateau) for inner in schedulers_in(scheduler)):
        raise DistroMLError(
            f"With the strategy '{strategy}' a worker continues before it knows the others' loss, so the runtime cannot step a "
            "ReduceLROnPlateau. Call state.scheduler.step(value) in evaluate."
        )


def schedulers_in(scheduler: Any) -> Iterator[Any]:
    """Yield a scheduler, or each one in a collection, followed by its nested schedulers."""
    if scheduler is None:
        return
    if isinstance(scheduler, Mapping):
        scheduler = list(scheduler.values())
    if isinstance(scheduler, Iterable):
        for inner in scheduler:
            yield from schedulers_in(inner)
        return
    yield scheduler
    yield from schedulers_in(getattr(scheduler, torch_compat.INNER_SCHEDULERS, None))


def _mentions_step(code: CodeType, *, of_self: bool) -> bool:
    """Return whether ``code`` or a nested function accesses ``scheduler.step``.

    ``self.scheduler.step`` counts only if ``of_self`` is set.
    """
    # Disassembling takes a millisecond for each function, and a recovery waits for it.
    read = (
        [instruction.argval for instruction in dis.get_instructions(code)]
        if "step" in code.co_names
        else []
    )
    # From Python 3.13 on, one instruction may name two variables. An attribute is read off the second.
    read = [operand[-1] if isinstance(operand, tuple) and operand else operand for operand in read]
    if any(
        (name, method) == ("scheduler", "step") and (of_self or owner != "self")
        for owner, name, method in zip(read, read[1:], read[2:], strict=False)
    ):
        return True
    inner = (constant for constant in code.co_consts if isinstance(constant, CodeType))
    return any(_mentions_step(nested, of_self=of_self) for nested in inner)
