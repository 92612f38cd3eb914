"""Times calls without being on the stack while they run.

A wrapper would show in tracebacks and stack dumps, and shift the ``stacklevel`` of warnings. Instead, the caller gets an
object that it drops when the call ends, and whose finalizer reads the clocks. The finalizer runs no Python code: Python
would run a pending signal handler there, and discard the ``KeyboardInterrupt`` or ``SystemExit`` that it raises.
"""

from __future__ import annotations

import functools
import time
from collections import deque

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any


class _Method(functools.partial):  # type: ignore[type-arg]
    """A call of a bound method that has the method's names, by which profilers label it."""

    def __getattr__(self, name: str) -> Any:
        if name in ("__name__", "__qualname__", "__self__", "__func__"):
            return getattr(self.func, name)
        raise AttributeError(name)


class Stopwatch:
    """The wall time and CPU time of one thread's calls of some kind."""

    def __init__(self) -> None:
        self._began: tuple[float, float] | None = None
        self._ended: deque[tuple[float, float]] = deque(maxlen=1)
        self._wall_s = self._cpu_s = 0.0
        clocks = zip(iter(time.monotonic, None), iter(time.thread_time, None))
        stop = {"__del__": staticmethod(functools.partial(next, map(self._ended.append, clocks)))}
        self.call_type: Any = type("partial", (_Method,), stop)
        """A kind of ``functools.partial`` that stops this stopwatch when it is dropped."""
        self.tuple_type: Any = type("tuple", (tuple,), stop)
        """A kind of tuple that does the same."""

    def is_running(self) -> bool:
        # Every thread that begins a backward pass asks, so each field is read only once.
        for wall_s, cpu_s in tuple(self._ended):
            began, self._began = self._began, None
            self._ended.clear()
            if began is not None:
                self._wall_s += wall_s - began[0]
                self._cpu_s += cpu_s - began[1]
        return self._began is not None

    def start(self) -> bool:
        """Start the stopwatch, and return whether it had been stopped."""
        if self.is_running():
            return False
        self._began = time.monotonic(), time.thread_time()
        return True

    def lap(self) -> tuple[float, float]:
        """Return the wall time and the CPU time since the last lap, without a call that has not ended."""
        self.is_running()
        times = self._wall_s, self._cpu_s
        self._began, self._wall_s, self._cpu_s = None, 0.0, 0.0
        return times


class TimedMethod:
    """A descriptor for the place of ``owner.name``, which times the calls for which ``counts(instance)`` is true."""

    def __init__(
        self,
        owner: type,
        name: str,
        stopwatch: Stopwatch,
        counts: Callable[[Any], bool],
        is_compiling: Callable[[], bool],
    ) -> None:
        functools.update_wrapper(self, vars(owner)[name])
        self._owner, self._original, self._stopwatch = owner, f"_distroml_{name}", stopwatch
        self._counts, self._is_compiling = counts, is_compiling
        # Dynamo traces ``__get__``, and treats a method that it finds under another name as before.
        setattr(owner, self._original, vars(owner)[name])

    def __call__(self, /, *arguments: Any, **named: Any) -> Any:
        """Call the original, for a library that has taken this out of the class's ``__dict__`` to wrap it."""
        return getattr(self._owner, self._original)(*arguments, **named)

    def __get__(self, instance: Any, owner: type | None = None) -> Any:
        method = getattr(self._owner if instance is None else instance, self._original)
        if instance is None or self._is_compiling():
            return method
        if self._counts(instance) and self._stopwatch.start():
            return self._stopwatch.call_type(method)
        return method
