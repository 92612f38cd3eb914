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


class Stopwatch:
    """The wall time and CPU time of one thread's calls of some kind."""

    def __init__(self) -> None:
        self._began: tuple[float, float] | None = None
        self._ended: deque[tuple[float, float]] = deque(maxlen=1)
        self._wall_s = self._cpu_s = 0.0
        clocks = zip(iter(time.monotonic, None), iter(time.thread_time, None))
        stop = {"__del__": staticmethod(functools.partial(next, map(self._ended.append, clocks)))}
        self.call_type: Any = type("partial", (functools.partial,), stop)
        """A kind of ``functools.partial`` that stops this stopwatch when it is dropped."""
        self.tuple_type: Any = type("tuple", (tuple,), stop)
        """A kind of tuple that does the same."""

    def is_running(self) -> bool:
        if self._ended:
            wall_s, cpu_s = self._ended.pop()
            if self._began is not None:
                self._wall_s += wall_s - self._began[0]
                self._cpu_s += cpu_s - self._began[1]
            self._began = None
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
    """A descriptor that replaces ``owner.name``, and times the calls for which ``counts(instance)`` is true."""

    def __init__(
        self,
        owner: type,
        name: str,
        stopwatch: Stopwatch,
        counts: Callable[[Any], bool],
        is_compiling: Callable[[], bool],
    ) -> None:
        self._owner, self._original, self._stopwatch = owner, f"_distroml_{name}", stopwatch
        self._counts, self._is_compiling = counts, is_compiling
        # Dynamo traces ``__get__``, and treats a method that it finds under another name as before.
        setattr(owner, self._original, vars(owner)[name])
        setattr(owner, name, self)

    def __get__(self, instance: Any, owner: type | None = None) -> Any:
        method = getattr(self._owner if instance is None else instance, self._original)
        if instance is None or self._is_compiling():
            return method
        if self._counts(instance) and self._stopwatch.start():
            return self._stopwatch.call_type(method)
        return method
