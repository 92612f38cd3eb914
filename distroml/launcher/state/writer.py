"""The launcher's background thread that writes this host's part of each state, and reports how that went."""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

from distroml.common.text.quantities import first_of
from distroml.errors import DistroMLError
from distroml.launcher.console import say
from distroml.runtime.checkpoint.kept.format import State, StateName
from distroml.runtime.script.inside.restore.rollback.plans import Label
from distroml.runtime.script.worker.memory import writing
from distroml.runtime.script.worker.memory.listener import Listener, Node
from distroml.runtime.script.worker.memory.writing import Destination

POLL_S: Final = 0.25
MAX_NAMED: Final = 8


class Written(NamedTuple):
    """A state that has become whole."""

    name: StateName
    size_bytes: int
    """The size of this host's part."""
    writing_s: float


class Writer:
    """Writes snapshots in the order in which they are handed in, and skips those that a newer one has overtaken.

    Args:
        on_written: is called in the writer's thread.
        others_s: the least time that the other hosts get for their parts. They also get as long as this one has taken.
    """

    listener: Listener

    def __init__(
        self, to: Destination, on_written: Callable[[Written], None], others_s: float
    ) -> None:
        self._to, self._on_written, self._others_s = to, on_written, others_s
        self._wishes: queue.Queue[Label | None] = queue.Queue()
        self._tried: set[Label] = set()
        """The snapshots of the last write, which every rank of the host reports."""
        threading.Thread(target=self._work_off, name="state-writer", daemon=True).start()

    def write(self, label: Label | None = None) -> None:
        """Begin to write a pinned snapshot, or else the newest one that the arenas have."""
        self._wishes.put(label)

    def wait(self) -> None:
        """Block until everything is written, or has failed."""
        self._wishes.join()

    def _work_off(self) -> None:
        while True:
            wishes = [self._wishes.get()]
            wishes += [self._wishes.get() for _ in range(self._wishes.qsize())]
            pinned, node = max(filter(None, wishes), default=None), self.listener.node
            try:
                # Other hosts may lack the newest one, but then all have the one before.
                labels = writing.labels_in(node.arenas)[:2] if None in wishes else []
                for label in labels or filter(None, [pinned]):
                    if label not in self._tried or None in wishes:
                        self._tried = {label}
                        if self._keep(node, label):
                            break
            except Exception as error:  # training matters more, and the next write may succeed
                say(f"the state could not be written ({type(error).__name__}: {error})")
            finally:
                if pinned is not None:
                    self.listener.release(pinned)
                for _ in wishes:
                    self._wishes.task_done()

    def _keep(self, node: Node, label: Label) -> bool:
        """Write a snapshot, and return False if an older one is worth trying."""
        resumed, name, began_s = self.listener.resumed, self._to.name_of(label), time.monotonic()
        to = self._to._replace(resumed_step=resumed.step if resumed else None)
        # A snapshot from before the run has shrunk or grown numbers its ranks differently.
        is_alone = node.ranks >= set(range(label.rank_count))
        try:
            if any(state.name.step == label.step for state in to.sound_states()):
                return True
            size_bytes = writing.write(to, node.arenas, label, node.ranks)
            writing_s = time.monotonic() - began_s
            if self._missing(label, name, 0.0) and not is_alone:
                # This host may have the copies of one that is gone.
                absent = self._missing(label, name, max(self._others_s, writing_s))
                writing.write(to, node.arenas, label, absent)
            if absent := self._missing(label, name, 0.0):
                ranks = first_of([*map(str, absent)], MAX_NAMED)
                # The ranks may have moved on meanwhile, as after a shrink, and a newer state follows.
                if not is_alone and label in writing.labels_in(node.arenas):
                    say(f"the state of step {label.step} lacks the part of rank {ranks} so far; {self.kept()}")  # fmt: skip
                return False
            self._on_written(Written(name, size_bytes, writing_s))
            to.check()
            to.folder.prune()
        except writing.Dropped:
            return False
        except DistroMLError as error:
            with suppress(DistroMLError):
                if is_alone:  # else other hosts may rely on them
                    to.folder.discard_packs(name)
            say(f"the state of step {label.step} could not be written. {error.detail} {self.kept()}.")  # fmt: skip
        return True

    def kept(self) -> str:
        """Say which state the directory has."""
        place, text = self._to.folder.place, ""
        with suppress(DistroMLError):
            steps = [state.name.step for state in self._to.folder.whole_states()]
            text = f"{place} still has the whole state of step {steps[0]}" if steps else f"{place} has no whole state"  # fmt: skip
        return text or f"{place} cannot be read"

    def _missing(self, label: Label, name: StateName, timeout_s: float) -> list[int]:
        """Return the ranks whose files the state still lacks after some time."""
        deadline_s = time.monotonic() + timeout_s
        nothing = State(name, label.rank_count, list(range(label.rank_count)))
        while True:
            states = (state for state in self._to.folder.states() if state.name == name)
            if not (missing := next(states, nothing).missing) or time.monotonic() >= deadline_s:
                return missing
            time.sleep(POLL_S)
