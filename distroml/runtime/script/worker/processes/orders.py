"""The agent's latest orders to a script worker, passed from the control link's thread to the main thread."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

from distroml.runtime.control import rendezvous_keys
from distroml.runtime.control.messages import (
    Abort,
    Join,
    MakeRoom,
    Rehearse,
    RendezvousKeys,
    Stop,
    ToWorker,
    Vacate,
)
from distroml.runtime.control.protocol import generation_in_key
from distroml.runtime.script.inside.deadline import grace_within

MAX_KEYS = 2 * rendezvous_keys.MAX_KEYS
"""The limit on stored rendezvous keys, for the newest generation and the next."""


class Orders:
    """A thread-safe mailbox for the agent's orders, in which newer generations supersede older ones.

    Args:
        ring: wakes the main thread.
    """

    def __init__(self, ring: Callable[[], None]) -> None:
        self._ring = ring
        self.ended: Callable[[int, str], None] = lambda generation, reason: None
        """A callback that receives a generation and a reason when that generation is over."""
        self._changed = threading.Condition()
        self._newest: Join | None = None
        self._over = 0
        self._vacated = self._makes_room = 0
        self._deadlines_s: dict[int, float] = {}
        self._keys: dict[str, bytes] = {}
        self.stops = False
        """Whether the agent has ordered the run to stop."""
        self.rehearse: Rehearse | None = None
        """The place for which a spare should prepare."""
        self._leaving: tuple[int, ...] = ()

    @property
    def has_join(self) -> bool:
        """Whether this worker has been given a rank."""
        return self._newest is not None

    def take(self, message: ToWorker) -> None:
        """Apply a message from the agent, and wake the main thread."""
        with self._changed:
            match message:
                case Join(generation=generation):
                    if self._newest is None or generation > self._newest.generation:
                        self._newest = message
                        self._end(generation - 1, f"generation {generation} follows")
                case Abort(generation=generation):
                    self._end(generation, f"the agent ended generation {generation}")
                case Vacate(generation=generation, notice_s=notice_s) if (
                    generation >= self._vacated
                ):
                    if notice_s is not None:
                        self._deadlines_s = {generation: time.monotonic() + grace_within(notice_s)}
                    self._vacated, self._leaving = generation, message.leaving
                case MakeRoom(generation=generation):
                    self._makes_room = generation
                case Rehearse():
                    self.rehearse = message
                case RendezvousKeys(keys=keys):
                    capacity = MAX_KEYS - len(self._keys)
                    self._keys |= dict(list(keys.items())[:capacity])
                case Stop():
                    self.stops = True
            self._changed.notify_all()
        self._ring()

    def wait_for_join(self, after: int) -> Join:
        """Wait for a generation later than ``after`` that is not over, and return the newest ``Join``."""

        def found() -> bool:
            newest = self._newest
            return newest is not None and newest.generation > max(after, self._over)

        with self._changed:
            self._changed.wait_for(found)
            assert self._newest is not None
            self._keys = {
                key: value
                for key, value in self._keys.items()
                if generation_in_key(key) >= self._newest.generation
            }
            return self._newest

    def published(self, wanted: list[str]) -> list[bytes] | None:
        """Return the values of the rendezvous keys ``wanted``, or None if any is still missing."""
        with self._changed:
            values = [self._keys[key] for key in wanted if key in self._keys]
        return values if len(values) == len(wanted) else None

    def feed(self, key: str, value: bytes) -> None:
        """Store a rendezvous key that this rank publishes itself."""
        with self._changed:
            self._keys[key] = value

    def is_over(self, generation: int) -> bool:
        """Return whether ``generation`` was aborted or superseded, so that its ranks must stop immediately."""
        return generation <= self._over

    def should_stop(self, generation: int) -> bool:
        """Return whether ``generation`` must shut down gracefully, because the run stops or resumes elsewhere."""
        return self.stops or self._vacated == generation

    def should_make_room(self, generation: int) -> bool:
        """Return whether the script of ``generation`` is to end with a snapshot, so that the run can grow. A stop comes first."""
        return self._makes_room == generation and not self.should_stop(generation)

    def leaving(self, generation: int) -> tuple[int, ...]:
        """Return the ranks whose places warm spares take, if only these end with the vacated ``generation``."""
        return self._leaving if self._vacated == generation and not self.stops else ()

    def deadline_s(self, generation: int) -> float | None:
        """Return the monotonic time by which the script must exit after a termination notice, or None."""
        return self._deadlines_s.get(generation)

    def _end(self, generation: int, reason: str) -> None:
        before, self._over = self._over, max(self._over, generation)
        for number in range(before + 1, generation + 1):
            self.ended(number, reason)
