"""The launcher's background thread that writes this host's part of each state, and reports how that went.

A host asks the store only about its own ranks and those of which it has copies. Whether the whole state is there, it
learns from the owner. The host of rank 0 takes the ownership for each save, and so does the one with the copy of rank 0
if the save is late.
"""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

from distroml.common.text.quantities import numbered
from distroml.errors import DistroMLError
from distroml.launcher.console import say
from distroml.launcher.state.retention import Committer
from distroml.runtime.checkpoint.kept.format import State, StateName
from distroml.runtime.checkpoint.kept.ownership import poll_s
from distroml.runtime.checkpoint.kept.sharing import Sharing
from distroml.runtime.script.inside.restore.rollback.plans import Label
from distroml.runtime.script.worker.memory import writing
from distroml.runtime.script.worker.memory.listener import Listener, Node
from distroml.runtime.script.worker.memory.writing import Destination

LATE_POLL_S, LATE_S = 3.0, 1800.0
"""How often and for how long the owner still looks for the last parts of a state after it has stopped waiting."""
MAX_LATE: Final = 2


class Written(NamedTuple):
    """A state that has become whole."""

    name: StateName
    size_bytes: int
    """The size of this host's part."""
    writing_s: float


class _Part(NamedTuple):
    """This host's finished part of a state."""

    state: State
    written: Written
    at_s: float


class Writer:
    """Writes snapshots in the order in which they are handed in, and skips those that a newer one has overtaken.

    Args:
        on_written: is called in the writer's thread.
        others_s: the least time that the other hosts get for their parts. They also get as long as this one has taken.
    """

    listener: Listener

    def __init__(
        self,
        to: Destination,
        committer: Committer,
        on_written: Callable[[Written], None],
        others_s: float,
    ) -> None:
        self._to, self._committer, self._ownership = to, committer, committer.ownership
        self._on_written, self._others_s = on_written, others_s
        self._wishes: queue.Queue[Label | None] = queue.Queue()
        self._tried: set[Label] = set()
        """The snapshots of the last write, which every rank of the host reports."""
        self._whole: State | None = None
        """The last state that this host has seen become whole."""
        self._late: list[_Part] = []
        threading.Thread(target=self._work_off, name="state-writer", daemon=True).start()

    def write(self, label: Label | None = None) -> None:
        """Begin to write a pinned snapshot, or else the newest one that the arenas have."""
        self._wishes.put(label)

    def wait(self) -> None:
        """Block until everything is written, or has failed."""
        self._wishes.join()

    def _work_off(self) -> None:
        while True:
            wishes = [self._next_wish()]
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

    def _next_wish(self) -> Label | None:
        while True:
            with suppress(queue.Empty):
                return self._wishes.get(timeout=LATE_POLL_S if self._late else None)
            self._late = [part for part in self._late if time.monotonic() < part.at_s + LATE_S]
            if self._ownership.is_owner or 0 in self.listener.node.ranks:
                with suppress(DistroMLError):  # the next write reports it
                    any(map(self._is_settled, self._late))

    def _keep(self, node: Node, label: Label) -> bool:
        """Write a snapshot, and return False if an older one is worth trying."""
        to, name = self._to, self._to.name_of(label)
        # A snapshot from before the run has shrunk or grown numbers its ranks differently.
        is_alone = all(rank in node.ranks for rank in range(label.rank_count))
        try:
            if self._save(node, label, is_alone=is_alone):
                return True
            # The ranks may have moved on meanwhile, as after a shrink, and a newer state follows.
            is_current = not is_alone and label in writing.labels_in(node.arenas)
            if (
                is_current
                and self._ownership.is_owner
                and (absent := self._committer.missing(name))
            ):
                say(f"the state of step {label.step} lacks the part of {numbered('rank', absent)} so far; {self._kept()}")  # fmt: skip
            return False
        except writing.Dropped:
            return False
        except DistroMLError as error:
            with suppress(DistroMLError):
                if is_alone:  # else other hosts may rely on them
                    to.folder.discard_packs(name)
                elif self._is_needless(name):  # its folders may have been pruned
                    return True
            kept = f" {self._kept()}." if self._ownership.is_owner else ""
            say(f"the state of step {label.step} could not be written. {error.detail}{kept}")
        return True

    def _save(self, node: Node, label: Label, *, is_alone: bool) -> bool:
        """Do this host's part of a save, and return whether that state or a newer one is known to be whole."""
        state, began_s = State(self._to.name_of(label), label.rank_count, []), time.monotonic()
        sound = self._sound_states(label)
        if any(kept.name.step == label.step or kept.name > state.name for kept in sound):
            return True

        def check() -> None:
            self._to.check()
            if not is_alone and (saved := self._saved()) and saved > state.name:
                raise writing.Dropped("A newer state is whole.")

        hosts = -(-label.rank_count // max(1, len(node.ranks)))
        sharing = None if is_alone else Sharing(hosts, self._others_s)
        to = self._to._replace(check=check, earlier=max(sound, default=None), sharing=sharing)
        if 0 in node.ranks:
            check()
            self._ownership.take(node.generation)
        size_bytes = writing.write(to, node.arenas, label, node.ranks)
        now_s = time.monotonic()
        part = _Part(state, Written(state.name, size_bytes, now_s - began_s), now_s)
        if sharing is None:
            return self._await(part, hosts, 0.0)
        others = [other for other in self._late if other.state != state]
        self._late = sorted([*others, part], reverse=True)[:MAX_LATE]
        patience_s = max(self._others_s, part.written.writing_s)
        if self._await(part, hosts, patience_s):
            return True
        # This host may have the copies of one that is gone.
        copies = writing.ranks_in(node.arenas, label) - node.ranks
        absent = [rank for rank in sorted(copies) if not to.folder.has_rank(state, rank)]
        to = to._replace(sharing=sharing._replace(first_turn=2))
        writing.write(to, node.arenas, label, absent)
        if 0 in copies and not self._is_needless(state.name):
            self._ownership.take(node.generation)
        return self._await(part, hosts, patience_s / 2)

    def _await(self, part: _Part, hosts: int, timeout_s: float) -> bool:
        began_s = time.monotonic()
        while not self._is_settled(part):
            if (waited_s := time.monotonic() - began_s) >= timeout_s:
                # An owner that has ended does not wait for a slow host.
                was_owner = self._ownership.is_owner
                return not was_owner and self._ownership.take_if_vacant() and self._is_settled(part)
            pause_s = poll_s(1 if self._ownership.is_owner else hosts, waited_s)
            time.sleep(min(pause_s, timeout_s - waited_s))
        return True

    def _is_settled(self, part: _Part) -> bool:
        """Return whether a state is whole, which the owner finds out and records, or whether a newer one is."""
        name, saved = part.state.name, self._saved()
        if (saved is None or saved < name) and not self._committer.commit(part.state):
            return False
        self._late = [other for other in self._late if other.state.name > name]
        if saved is None or saved <= name:
            self._whole = part.state
            self._on_written(part.written)
        return True

    def _saved(self) -> StateName | None:
        """Return the last state that an owner of this run has found whole."""
        saved = self._to.folder.ledger.saved()
        return saved if saved and saved.run == self._to.run else None

    def _is_needless(self, name: StateName) -> bool:
        return (saved := self._saved()) is not None and saved >= name

    def _sound_states(self, label: Label) -> list[State]:
        """Return the newest state that this run has written, and the one that it has loaded. Any other may be damaged."""
        resumed, own = self.listener.resumed, self._whole
        if (saved := self._saved()) and (own is None or saved > own.name):
            own = State(saved, label.rank_count, [])  # which is not found after a resize
        states = filter(None, (own, resumed.state if resumed else None))
        return [state for state in states if self._to.folder.has_rank(state, 0)]

    def _kept(self) -> str:
        """Say which state the directory has."""
        place, text = self._to.folder.place, ""
        with suppress(DistroMLError):
            steps = [state.name.step for state in self._to.folder.whole_states()]
            text = f"{place} still has the whole state of step {steps[0]}" if steps else f"{place} has no whole state"  # fmt: skip
        return text or f"{place} cannot be read"
