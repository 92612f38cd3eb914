"""The handle of a collective, which gives its real result if it can, and a stand-in once the step is discarded."""

from __future__ import annotations

import os
import queue
import sys
import threading
from collections import deque
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any, Protocol

import torch.distributed as c10d
from torch.futures import Future

from distroml.runtime.script.inside.groups.detachable.calls import Call
from distroml.runtime.training import torch_compat
from distroml.runtime.training.communication.threads import inside_torch

_new_future: Callable[[], Future[Any]] = Future
"""A call of ``Future[Any]`` would go through ``typing`` in each step."""


class Outcomes(Protocol):
    """What decides about a collective that has failed."""

    def survives(self, error: Exception) -> bool: ...
    def stand_in(self, call: Call) -> None: ...


class Work(c10d.Work):
    """A collective that is under way in torch's own group, or that has its stand-in already if ``real`` is None.

    Args:
        record: is called once the real result is there.
    """

    def __init__(
        self,
        call: Call,
        real: c10d.Work | None,
        outcomes: Outcomes,
        record: Callable[[], None] | None = None,
    ) -> None:
        super().__init__()
        self._call, self._real, self._outcomes, self._record = call, real, outcomes, record
        self._finishing = threading.Lock()

    @torch_compat.never_compiled
    def wait(self, timeout: timedelta = timedelta()) -> bool:
        real = self._real
        return real is None or self._finish(lambda: real.wait(timeout)) is not False

    @torch_compat.never_compiled
    def get_future(self) -> Future[Any]:
        if (real := self._real) is None:
            future = _new_future()
            future.set_result(self._call.outputs)
            return future
        if self._call.is_on_cpu:
            get_value = partial(self._finish, real.get_future().wait)
            return (
                _after_backward(get_value) if _is_reducer() else _later(self._call.group, get_value)
            )
        if self._record is not None:
            self.wait()
        return real.get_future()  # only torch's own future orders the streams

    def is_completed(self) -> bool:
        return self._real is None or self._real.is_completed()

    def is_success(self) -> bool:
        return self._real is None or self._real.is_success()

    def exception(self) -> Any:
        return self._real and self._real.exception()

    def result(self) -> Any:
        return self._call.outputs if self._real is None else self._real.result()

    def _finish(self, wait: Callable[[], Any]) -> Any:
        try:
            value = wait()
        except RuntimeError as error:
            if not self._outcomes.survives(error):
                raise
            with self._finishing:
                if self._real is not None:
                    self._outcomes.stand_in(self._call)
                    self._real = None
            return self._call.outputs
        record, self._record = self._record, None
        if record is not None:
            record()
        return value


def _passed_on(name: str) -> property:
    return property(lambda work: getattr(work._real or super(Work, work), name))


for _each in vars(c10d.Work).keys() - vars(Work).keys() - {"boxed", "unbox"}:
    if not _each.endswith("_"):  # such members belong to Python or pybind11
        setattr(Work, _each, _passed_on(_each))


_Jobs = queue.SimpleQueue[tuple[Future[Any], Callable[[], Any]]]
_jobs: dict[tuple[str, int], _Jobs] = {}
"""The queue of one thread for each group and depth. A callback may make a collective, and wait for its future."""
_serving = threading.local()
os.register_at_fork(after_in_child=_jobs.clear)


def _is_reducer() -> bool:
    """Return whether DDP's native reducer asks for a future, which it will not wait for before the pass has ended."""
    asker = sys._getframe(1).f_back
    while asker is not None and str(asker.f_globals.get("__name__")).startswith(
        torch_compat.NEVER_COMPILED_MODULES
    ):
        asker = asker.f_back
    is_native = asker is not None and asker.f_code.co_name == torch_compat.RUN_BACKWARD
    return is_native and torch_compat.running_node() is not None


def _after_backward(get_value: Callable[[], Any]) -> Future[Any]:
    """Return a future that this thread completes at the end of its backward pass, just before the reducer needs it.

    On busy cores, the way through another thread would delay each step.
    """
    waiting = vars(_serving).setdefault("waiting", deque())
    waiting.append((future := _new_future(), get_value))
    torch_compat.after_backward(_complete_waiting)
    return future.then(Future.wait)


@torch_compat.never_compiled
def _complete_waiting() -> None:
    # All of them, since the reducer may finish in a checkpointed block's pass, within the one that began the first.
    while waiting := getattr(_serving, "waiting", None):
        _complete(*waiting.popleft())


def _complete(future: Future[Any], get_value: Callable[[], Any]) -> None:
    try:
        value = get_value()
    except Exception as error:
        future.set_exception(error)
    else:
        future.set_result(value)


def _later(group: str, get_value: Callable[[], Any]) -> Future[Any]:
    """Return a future that a thread of ours completes. A callback in one of Gloo's could abort an ending interpreter."""
    depth, new = getattr(_serving, "depth", 0) + 1, _Jobs()
    if (jobs := _jobs.setdefault((group, depth), new)) is new:
        threading.Thread(
            target=_serve, args=(jobs, depth), name="distroml-futures", daemon=True
        ).start()
    jobs.put((future := _new_future(), get_value))
    # Native code takes an exception that Python has set for a value. That of a callback is an error for it too.
    return future.then(Future.wait)


def _serve(jobs: _Jobs, depth: int) -> None:
    _serving.depth = depth
    while True:
        future, get_value = jobs.get()
        with inside_torch():
            _complete(future, get_value)
            future = get_value = None  # type: ignore[assignment]  # they hold tensors
