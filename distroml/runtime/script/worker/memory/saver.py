"""A worker's part in taking a script's state through a planned change on a cluster.

The script takes a last snapshot before it is signalled. Once it has ended, each node stores its part, and the workers
wait for each other. If that fails or takes long, they tell the coordinator, which may carry the snapshot in the memory
of the nodes that stay instead (``coordinator.checkpoints.carrying``).
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Final

from distroml.model.jobs.saved import whole_state
from distroml.model.layout.script_facts import Storing, Writing
from distroml.runtime.control.messages import Join, WorkerPlan
from distroml.runtime.control.worker_side.barriers import BarrierTimeout, NotMet
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.control.worker_side.link import ControlLink
from distroml.runtime.script.inside.restore.rollback import plans
from distroml.runtime.script.inside.restore.rollback.kept import wire
from distroml.runtime.script.worker.memory import writing
from distroml.runtime.script.worker.memory.keeper import Keeper
from distroml.runtime.script.worker.memory.listener import Listener, socket_of
from distroml.runtime.script.worker.memory.stored import StoredStates
from distroml.runtime.script.worker.processes.orders import Orders

POLL_S: Final = 0.1
PATIENCE_S: Final = 300.0
"""The longest wait for the end of a step. The script's own handler gets at least half of a notice."""
QUICK_S: Final = 5.0
"""How long a state is being stored before it may be carried instead. A stored one also survives a second loss."""
STORE_S, STOP_STORE_S = 600.0, 200.0
"""The time limits for storing. The coordinator ends a stopping run after five minutes."""
CARRY_S: Final = 10.0
"""How long workers that could not store wait for the coordinator to keep them. It covers an election."""
IDLE_S: Final = 5.0
"""How long a failed generation waits for its successor before its snapshot is stored."""
MEASURE_S: Final = 60.0
AGREE_S: Final = 5.0
"""How long the workers may take to agree on a hand-over, while their scripts stay at the last snapshot."""
_BARRIER, _HAND_OVER = "state-stored", "hand-over"


class StateSaver:
    """Asks a worker's script for its last snapshot, stores that, and fetches it for a later start."""

    def __init__(self, plan: WorkerPlan, link: ControlLink, orders: Orders, keeper: Keeper) -> None:
        self._node, self._link, self._orders, self._keeper = plan.node, link, orders, keeper
        self._stored = StoredStates(plan, link.supply)
        self._turn: _Turn
        self._has_fetched = False
        self._writing: Writing | None = None
        self._measure_at_s = 0.0
        self.is_fetching = False
        path = socket_of(plan.run_dir, plan.worker)
        path.unlink(missing_ok=True)
        self.listener = Listener(path, self._terms(must_fetch=False), self._release, self._fetch)

    def begin(self, join: Join) -> None:
        """Enter a generation. Work for an earlier one ends by itself."""
        self._turn = _Turn(join)
        self.listener.terms = self._terms(must_fetch=join.has_kept_state)
        if join.local_rank == 0:  # no script starts before this worker has met the others
            self._stored.discard_fetched()
        if join.state_note and join.rank == 0:
            say(f"distroml: {join.state_note}")

    def poll(self) -> Writing | None:
        """Free a fetched state once it is loaded, and return the size of this node's part for the job's protection."""
        if not self.listener.is_training:
            return self._writing if self._turn.join.local_rank == 0 else None
        self._turn.has_trained = True
        if self._has_fetched:
            self._has_fetched = False
            self._stored.discard_fetched()
        if self._turn.join.local_rank == 0 and time.monotonic() >= self._measure_at_s:
            size_bytes = self._size_bytes()
            self._writing = Writing(size_bytes=size_bytes) if size_bytes else self._writing
            self._measure_at_s = time.monotonic() + (MEASURE_S if size_bytes else 1.0)
        return self._writing if self._turn.join.local_rank == 0 else None

    def awaits_last(self, timeout_s: float, *, is_expected: bool) -> bool:
        """Ask for the last snapshot once, and return whether it may still come after a short wait.

        Args:
            is_expected: whether a script that has not trained in this generation is about to.
        """
        turn, listener = self._turn, self.listener
        if listener.is_training and not turn.has_asked:
            turn.has_asked = True
            may_hand_over = bool(self._orders.leaving(turn.join.generation))
            listener.request_last(AGREE_S + CARRY_S if may_hand_over else 0.0)
        if turn.has_asked:
            return not listener.await_last(timeout_s)
        if is_waiting := is_expected and not turn.has_trained:
            time.sleep(timeout_s)
        return is_waiting

    def agree_to_hand_over(self, *, is_able: bool) -> bool:
        """Return whether all ranks are able to, have taken their last snapshot, and have each part on two nodes.

        Raises:
            NotMet: the generation is over.
        """
        turn, meetings = self._turn, self._link.meetings
        is_ready = (
            is_able and turn.has_asked and self.listener.is_ending and self._has_own_copy(turn)
        )
        meetings.arrive(_HAND_OVER, int(not is_ready))
        with suppress(BarrierTimeout):
            turn.hands_over = is_ready and not meetings.wait(_HAND_OVER, AGREE_S)
        return turn.hands_over

    def await_carry(self, check: Callable[[], None], report: Callable[[Storing], None]) -> None:
        """Wait for the coordinator to end a generation that is handed over, and return only if it does not.

        Raises:
            NotMet: the generation is over.
        """
        ends_s = time.monotonic() + CARRY_S
        report(Storing.HAS_COPY)
        while not self._orders.stops and time.monotonic() < ends_s:
            check()
            time.sleep(POLL_S / 10)

    def store(self) -> None:
        """Begin to store the state, now that the generation has been asked to stop."""
        self._turn.start(self._store_and_arrive)

    def stand_by(self) -> None:
        """Store the state if the others are stopped after this rank has finished, or if the job has to wait for slots."""
        if self._keeper.has_arenas:
            self._turn.start(self._store_when_due)

    def wait(self, check: Callable[[], None], report: Callable[[Storing], None]) -> None:
        """Wait until the state is stored, or until it is clear that the coordinator will not carry it.

        Raises:
            NotMet: the generation is over.
        """
        generation, rank = self._turn.join.generation, self._turn.join.rank
        try:
            step = self._await_others(check, report)
        except NotMet:
            if rank == 0:
                say("distroml: the state is not stored yet, so it continues only from what the nodes that stay have in memory")  # fmt: skip
            raise
        if rank == 0 and step >= 0:
            say(f"distroml: the state of step {step} is stored")
        elif rank == 0 and self._turn.has_snapshot:
            say(f"distroml: the state of generation {generation} is not stored")
        ends_s = time.monotonic() + CARRY_S
        while step < 0 and self._turn.has_snapshot and not self._orders.stops and time.monotonic() < ends_s:  # fmt: skip
            report(Storing.FAILED)
            check()
            time.sleep(POLL_S)

    def _await_others(self, check: Callable[[], None], report: Callable[[Storing], None]) -> int:
        """Return the step of the state that the nodes have made whole, or -1."""
        began_s, turn = time.monotonic(), self._turn
        limit_s = STOP_STORE_S if self._orders.stops else STORE_S
        while (now_s := time.monotonic()) < began_s + limit_s:
            check()
            noticed_s = self._orders.deadline_s(turn.join.generation)
            is_slow = now_s >= min(began_s + QUICK_S, noticed_s or began_s + QUICK_S)
            may_carry = turn.hands_over or (is_slow and turn.has_copy)
            report(Storing.HAS_COPY if may_carry else Storing.UNDER_WAY)
            if turn.has_arrived.wait(POLL_S):
                with suppress(BarrierTimeout):
                    return self._link.meetings.wait(_BARRIER, POLL_S)
        return -1

    def _terms(self, *, must_fetch: bool) -> wire.Terms:
        return wire.Terms(
            place=str(self._stored.place),
            patience_s=PATIENCE_S,
            only_on_request=True,
            must_fetch=must_fetch,
        )

    def _size_bytes(self) -> int:
        with suppress(Exception), self._keeper.arenas() as arenas:  # as in ``_store``
            for label in writing.labels_in(arenas):
                holdings = [arena.snapshots[label] for arena in arenas if label in arena.snapshots]
                if ranks := plans.whole_ranks(holdings, self._ranks_here(self._turn.join)):
                    return writing.size_of(ranks)
        return 0

    def _ranks_here(self, join: Join) -> Collection[int]:
        return [rank for rank, node in enumerate(join.nodes) if node == self._node]

    # --- on other threads ---

    def _check(self, turn: _Turn) -> None:
        if turn is not self._turn:
            raise NotMet("a newer generation has begun")

    def _release(self, label: plans.Label) -> None:
        """Let go of a snapshot that the ranks offer by themselves. Only their last one is stored."""
        if not self.listener.is_ending:
            self.listener.release(label)

    def _fetch(self) -> None:
        turn, self.is_fetching = self._turn, True
        try:
            self._stored.fetch(turn.join.rank, lambda: self._check(turn))
        except NotMet:
            pass
        except Exception as error:
            # The ranks then find a file missing, and go on without the state.
            say(f"distroml: the stored state could not be fetched: {error}")
        finally:
            self.is_fetching, self._has_fetched = False, True

    def _store_when_due(self, turn: _Turn) -> None:
        generation, due_s = turn.join.generation, time.monotonic() + IDLE_S
        while turn is self._turn:
            if not self._orders.is_over(generation):
                if self._orders.should_stop(generation):
                    turn.start(self._store_and_arrive)
                due_s = time.monotonic() + IDLE_S
            elif time.monotonic() >= due_s:
                self._store(turn, with_copies=True)
                return
            time.sleep(5 * POLL_S)

    def _store_and_arrive(self, turn: _Turn) -> None:
        step = self._store(turn, with_copies=False)
        if turn is self._turn:
            self._link.meetings.arrive(_BARRIER, step)
            turn.has_arrived.set()

    def _store(self, turn: _Turn, *, with_copies: bool) -> int:
        """Store this node's part of the newest snapshot, and return its step if the job then has all of it, or else -1.

        Args:
            with_copies: also store the copies of other nodes' ranks, since one of those may be gone.
        """
        join = turn.join
        try:
            with self._keeper.arenas() as arenas:
                # Other nodes may lack the newest one, but then all have the one before.
                labels = writing.labels_in(arenas)[:2]
                turn.has_snapshot = bool(labels)
                turn.has_copy = self._is_copied(labels, join)
                for label in labels:
                    is_placed = label.generation == join.generation and not with_copies
                    ranks = self._ranks_here(join) if is_placed else range(label.rank_count)
                    with suppress(writing.Dropped):
                        folder = self._stored.store(join.generation, arenas, label, ranks, lambda: self._check(turn))  # fmt: skip
                        whole = whole_state(folder.states)
                        if whole and (whole[0].generation, whole[0].serial) >= labels[-1][:2]:
                            return whole[0].step
        except NotMet:
            pass
        except Exception as error:
            # The script may have written the arenas with another version of DistroML.
            if turn is self._turn:
                say(f"distroml: node '{self._node}' could not store its part of the state: {error}")
        return -1

    def _has_own_copy(self, turn: _Turn) -> bool:
        with suppress(Exception), self._keeper.arenas() as arenas:  # as in ``_store``
            return self._is_copied(writing.labels_in(arenas)[:1], turn.join)
        return False

    def _is_copied(self, labels: Sequence[plans.Label], join: Join) -> bool:
        is_own = all(label.generation == join.generation for label in labels)
        return bool(labels) and is_own and self._has_buddy()

    def _has_buddy(self) -> bool:
        rank_info = self._keeper.rank_info()
        return (
            rank_info is not None
            and rank_info.domains[rank_info.buddies[rank_info.rank]]
            != rank_info.domains[rank_info.rank]
        )


class _Turn:
    """What a worker does about the state in one generation."""

    def __init__(self, join: Join) -> None:
        self.join = join
        self.has_trained = self.has_asked = self.has_snapshot = False
        self.has_copy = False
        """Whether another node has a copy of this rank's part of the snapshot."""
        self.hands_over = False
        """Whether the ranks have agreed that warm spares take over from the copies."""
        self.has_arrived = threading.Event()
        self._begun: set[str] = set()

    def start(self, work: Callable[[_Turn], None]) -> None:
        """Do ``work`` in the background, unless it has been begun."""
        if work.__name__ not in self._begun:
            self._begun.add(work.__name__)
            threading.Thread(target=work, args=(self,), name="state-saver", daemon=True).start()
