"""Keeps an error inside a health check from failing the job.

The other ranks may be waiting for the failed rank in any collective. That rank therefore ends the generation, as the
loss of a peer would, and the same processes continue from the same step without that check.
"""

from __future__ import annotations

import functools
import time
import traceback
from collections.abc import Callable
from typing import Any, NoReturn, TypeVar

from distroml.model.jobs.health import Anomaly, CheckName, Remedy
from distroml.model.jobs.incidents import FailureKind
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.runtime.training.health.check import Check, CheckContext
from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.step.attempt import StepHalfDone

MAX_ERROR_CHARS = 200
MAX_WAIT_S, POLL_S = 2.0, 0.01
"""The timeout and polling interval while a rank waits for the coordinator to end the generation."""
HOOKS = (
    *("begin", "after_reading", "before_step", "before_attempt", "before_update", "after_step"),
    *("between_steps", "before_alignment", "on_replacing", "after_alignment", "before_handing_on"),
)
"""The methods of a check in which a generation can end with a valid state."""

CheckClass = TypeVar("CheckClass", bound=type[Check])


def guarded(name: CheckName, hooks: tuple[str, ...] = HOOKS) -> Callable[[CheckClass], CheckClass]:
    """Decorate a class of checks, so that an error in one of its ``hooks`` turns it off for the rest of the run."""

    def decorate(cls: CheckClass) -> CheckClass:
        for hook in vars(cls).keys() & hooks:
            setattr(cls, hook, _guard(name, vars(cls)[hook]))
        return cls

    return decorate


def described(error: Exception) -> str:
    """Return an error's type and message, truncated to ``MAX_ERROR_CHARS``."""
    return traceback.format_exception_only(error)[0].strip()[:MAX_ERROR_CHARS]


def _guard(name: CheckName, hook: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(hook)
    def call(check: Check, *arguments: Any, **options: Any) -> None:
        try:
            hook(check, *arguments, **options)
        except Exception as error:
            is_no_fault_of_check = isinstance(error, CollectiveBroken | StepHalfDone)
            if is_no_fault_of_check or not arithmetic_flags.checks_spare_state():
                raise
            check.context.group.check()  # the error may only be a consequence of a lost rank
            say(traceback.format_exc().rstrip())
            _leave(check.context, name, error)

    return call


def _leave(context: CheckContext, name: CheckName, error: Exception) -> NoReturn:
    group, step = context.group, context.run.state.step + 1
    anomaly = Anomaly(
        kind=FailureKind.ERROR,
        generation=group.generation,
        step=step,
        reason=f"the health check '{name}' failed at step {step} in {context.suspect(group.rank)} ({described(error)}). "
        "Training goes on without this check, and no host is blamed",
        remedy=Remedy.RESTART,
        failed_check=name,
    )
    context.send(anomaly)
    # Wait for the coordinator to end the generation. If the other ranks reported a lost peer first, it would count a
    # failure.
    deadline_s = time.monotonic() + MAX_WAIT_S
    while group.broken is None and time.monotonic() < deadline_s:
        time.sleep(POLL_S)
    raise CollectiveBroken(anomaly.reason) from error
