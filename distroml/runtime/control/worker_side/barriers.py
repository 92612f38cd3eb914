"""The worker's side of control-plane barriers, which need no collective or process group.

``Arrive`` goes to the agent, and ``Released`` comes back once all ranks have arrived (see ``barrier``). During a long
wait, ``Awaited`` lists the missing ranks. Each name is used only once, so it includes something unique such as the
step. Adapters use these barriers through ``Dist.barrier`` and ``Dist.agree``.
"""

from __future__ import annotations

import threading
from collections.abc import Callable

from distroml.runtime.control.barrier import MAX_NAME_CHARS, MAX_OPEN
from distroml.runtime.control.messages import Arrive, Awaited, Released

LARGEST_VALUE = 2**63 - 1


class NotMet(Exception):
    """The generation has ended before all ranks arrived."""


class BarrierTimeout(NotMet):
    """A barrier wait timed out before all ranks arrived."""


class WorkerBarriers:
    """The barriers at which this rank is waiting. Thread-safe.

    Args:
        send: queues a frame to the agent.
    """

    def __init__(self, send: Callable[[Arrive], None]) -> None:
        self._send = send
        self._changed = threading.Condition()
        self._generation = 0
        self._open: dict[str, int | None] = {}
        """The result of each barrier that the caller has not collected yet, or None until its release."""
        self._pending_arrivals: dict[str, Arrive] = {}
        """The arrival messages of barriers that are not released yet."""
        self._missing: dict[str, tuple[int, ...]] = {}
        """The ranks last reported missing at each barrier."""
        self._ended = ""

    def join(self, generation: int) -> None:
        """Switch to a new generation, and discard the previous generation's barriers."""
        with self._changed:
            self._generation, self._ended = generation, ""
            self._open.clear()
            self._pending_arrivals.clear()
            self._missing.clear()

    def standing(self) -> list[Arrive]:
        """Return the pending arrivals, which must be resent to a restarted agent."""
        with self._changed:
            return list(self._pending_arrivals.values())

    def arrive(self, name: str, value: int = 0) -> None:
        """Announce this rank's arrival without blocking. Use ``agreed`` or ``wait`` for the result.

        Raises:
            ValueError: the name is empty or too long, the value takes more than 64 bits, or ``MAX_OPEN`` others are
                open.
        """
        if not 1 <= len(name) <= MAX_NAME_CHARS:
            raise ValueError(
                f"the barrier name {name[:32]!r} has {len(name)} characters; 1 to {MAX_NAME_CHARS} are allowed"
            )
        if not -LARGEST_VALUE - 1 <= value <= LARGEST_VALUE:
            raise ValueError(f"the value {value} for barrier {name!r} takes more than 64 bits")
        with self._changed:
            if name in self._open:
                return
            if len(self._open) >= MAX_OPEN:
                raise ValueError(
                    f"{MAX_OPEN} barriers are open; wait for one before arriving at {name!r}"
                )
            self._open[name] = None
            arrival = Arrive(generation=self._generation, name=name, value=value)
            self._pending_arrivals[name] = arrival
        self._send(arrival)

    def agreed(self, name: str) -> int | None:
        """Return the largest of the ranks' values at a barrier, or None if it is not released yet.

        Returning the value closes the barrier, so it is returned only once.
        """
        with self._changed:
            return self._take(name)

    def wait(self, name: str, timeout_s: float) -> int:
        """Wait until all ranks have arrived at a barrier, and return the largest of their values.

        Raises:
            BarrierTimeout: ``timeout_s`` has passed. The barrier stays open.
            NotMet: ``end`` was called.
            ValueError: this rank has not arrived at the barrier, or has already collected its result.
        """
        with self._changed:
            if name not in self._open:
                raise ValueError(
                    f"this rank has not arrived at barrier {name!r}; call arrive first"
                )
            self._changed.wait_for(
                lambda: self._ended or self._open.get(name) is not None, timeout=timeout_s
            )
            value, missing, ended = self._take(name), self._missing.get(name), self._ended
        if value is not None:
            return value
        if ended:
            raise NotMet(ended)
        raise BarrierTimeout(
            f"not all ranks reached barrier {name!r} in {timeout_s:g} s; {_describe_missing(missing)}"
        )

    def meet(self, name: str, timeout_s: float, value: int = 0) -> int:
        """Arrive at a barrier, wait for all ranks, and return the largest of their values."""
        self.arrive(name, value)
        return self.wait(name, timeout_s)

    def take(self, message: Released | Awaited) -> None:
        """Handle a release, or a list of missing ranks; called in the reading thread."""
        with self._changed:
            # Messages of an earlier generation may still arrive, and each generation reuses the
            # names.
            if message.generation != self._generation or message.name not in self._pending_arrivals:
                return
            match message:
                case Awaited(missing=missing):
                    self._missing[message.name] = missing
                case Released(value=value):
                    self._open[message.name] = value
                    del self._pending_arrivals[message.name]
                    self._missing.pop(message.name, None)
                    self._changed.notify_all()

    def end(self, generation: int, reason: str) -> None:
        """Mark ``generation`` as over, so that its current and future waits raise ``NotMet``."""
        with self._changed:
            if generation == self._generation:
                self._ended = reason
                self._changed.notify_all()

    def _take(self, name: str) -> int | None:
        """Close a released barrier and return its value, or None if pending. The lock must be held."""
        value = self._open.get(name)
        if value is not None:
            del self._open[name]
        return value


def _describe_missing(missing: tuple[int, ...] | None) -> str:
    if not missing:
        return "no coordinator has reported which ranks are missing"
    ranks = ", ".join(map(str, missing))
    return f"rank{'s'[: len(missing) != 1]} {ranks} had not arrived at the last report"
