"""Who steps the learning-rate scheduler: the runtime once after each step, or the user's own code.

Both together would step it twice. Scripts step it in each step, in every k-th one or once per
epoch, so the first call may come when the runtime has stepped it many times already. Therefore the
adapter's code is looked at before the first step, unless it has a declaration.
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

Places = tuple[tuple[object, object], ...]
_DECLARE = "write steps_scheduler = True in the adapter's class"


def calls_step(adapter: object, scheduler: object) -> bool:
    """Whether the code of ``adapter``'s class mentions ``….scheduler.step`` and may mean ``scheduler``.

    What it keeps itself under that name may be of another kind, such as the noise schedule of a diffusion model.
    """
    kept = getattr(adapter, "scheduler", None) is scheduler
    methods = (
        getattr(each, "__func__", each)
        for kind in type(adapter).__mro__
        for each in vars(kind).values()
    )
    return scheduler is not None and any(
        _mentions_step(each.__code__, of_self=kept)
        for each in methods
        if isinstance(each, FunctionType)
    )


def places(scheduler: Any) -> Places:
    """The positions of a scheduler and of its inner schedulers; they change with any ``step``."""
    return tuple(
        (getattr(one, torch_compat.STEP_COUNT, None), getattr(one, "last_epoch", None))
        for one in schedulers_in(scheduler)
    )


def is_declared(adapter: object) -> bool:
    """Whether the adapter says that it steps its scheduler itself."""
    return getattr(adapter, "steps_scheduler", False) is True


def is_left_to(adapter: object, scheduler: object) -> bool:
    """Whether the runtime leaves the scheduler alone from the first step on. A decision by reading is logged."""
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
        shards: into how many each batch is cut.
    """
    if shards > 1 and any(isinstance(one, ReduceLROnPlateau) for one in schedulers_in(scheduler)):
        guesses.unsure(
            "plateau",
            "train_step steps a ReduceLROnPlateau, whose value must be the same on all ranks, unlike a rank's own loss.",
            "The job fails if the ranks' learning rates come to differ.",
            f"If the value is the same, {_DECLARE}. Otherwise leave the call out: the runtime uses the mean loss of the whole batch.",
        )


def check_needs_no_loss(scheduler: Any, strategy: str) -> None:
    """Check that the runtime can step ``scheduler`` before the loss of the whole batch is known.

    Raises:
        DistroMLError: it cannot.
    """
    if any(isinstance(one, ReduceLROnPlateau) for one in schedulers_in(scheduler)):
        raise DistroMLError(
            f"With the strategy '{strategy}' a worker continues before it knows the others' loss, so the runtime cannot step a "
            "ReduceLROnPlateau. Call state.scheduler.step(value) in evaluate."
        )


def schedulers_in(scheduler: Any) -> Iterator[Any]:
    """Yield a scheduler, or each of a collection, followed by those that it is made of."""
    if scheduler is None:
        return
    if isinstance(scheduler, Mapping):
        scheduler = list(scheduler.values())
    if isinstance(scheduler, Iterable):
        for one in scheduler:
            yield from schedulers_in(one)
        return
    yield scheduler
    yield from schedulers_in(getattr(scheduler, torch_compat.INNER_SCHEDULERS, None))


def _mentions_step(code: CodeType, *, of_self: bool) -> bool:
    """Whether ``code``, or a function in it, reads ``step`` straight off something's ``scheduler``.

    Args:
        of_self: ``self.scheduler`` counts as well.
    """
    # Disassembling takes a millisecond for each function, and a recovery waits for it.
    read = [one.argval for one in dis.get_instructions(code)] if "step" in code.co_names else []
    # From Python 3.13 on, one instruction may name two variables. An attribute is read off the second.
    read = [one[-1] if isinstance(one, tuple) and one else one for one in read]
    if any(
        (name, method) == ("scheduler", "step") and (of_self or owner != "self")
        for owner, name, method in zip(read, read[1:], read[2:], strict=False)
    ):
        return True
    inner = (one for one in code.co_consts if isinstance(one, CodeType))
    return any(_mentions_step(one, of_self=of_self) for one in inner)
