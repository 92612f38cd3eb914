"""The pure state machines of control-plane barriers, which synchronize a generation's ranks.

A rank *arrives* at a named barrier with a value. Once every rank has arrived, all are *released* with the largest
value, so ranks can also use a barrier to agree on a step. Each agent tracks its own ranks (``AgentBarriers``), the leader
collects the arrivals (``LeaderBarriers``), and ``agent.barrier_relay`` carries the messages.

Both facts, "these ranks have arrived" and "all have arrived", stay true forever. So any message may be lost,
duplicated, delayed or sent by a deposed leader, and only the generation is needed for fencing.

The protocol is level-triggered. An agent resends its arrivals until they are released. The leader queries the agents of
missing ranks, which also report barriers that they have already passed. A new leader needs nothing else. Each barrier
name may be used once per generation.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Annotated, Final

import msgspec
from msgspec import Struct

from distroml.common.lru import trim
from distroml.consensus.state import ClusterState
from distroml.model import TERMINAL, Job
from distroml.spec import MAX_SCRIPT_RANKS

MAX_NAME_CHARS: Final = 128
MAX_OPEN: Final = 16
"""The most barriers of one generation at which a rank may wait concurrently."""
MAX_GATHERED: Final = 64
"""The most barriers of one generation that may be open on the leader."""
MAX_EARLY: Final = 1024
"""The most arrivals that an agent buffers for generations that it does not know yet."""
MAX_KEPT: Final = 256
"""The number of recently released barriers remembered per generation. See ``AgentBarriers``."""
MAX_NAMED: Final = 16
"""The most missing ranks listed in one ``Awaited`` message."""
ASK_S: Final = 0.2
"""The minimum interval between the leader's queries for a barrier's missing ranks."""

BarrierName = Annotated[str, msgspec.Meta(min_length=1, max_length=MAX_NAME_CHARS)]
BarrierValue = Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)]
_Text = Annotated[str, msgspec.Meta(min_length=1, max_length=255)]
_Count = Annotated[int, msgspec.Meta(ge=0, le=2**62)]
_Ranks = Annotated[tuple[_Count, ...], msgspec.Meta(max_length=MAX_SCRIPT_RANKS)]


class RunGeneration(Struct, frozen=True, array_like=True, gc=False):
    """The identity of one generation of a job's run, which is the scope of a barrier."""

    job_id: _Text
    run_id: _Text
    number: _Count


class Barrier(Struct, frozen=True, array_like=True, gc=False):
    """The identity of a barrier: its generation and its name."""

    generation: RunGeneration
    name: BarrierName


class Arrived(Struct, frozen=True, array_like=True, tag=1, gc=False):
    """agent -> leader: the local ranks that have arrived at a barrier, and their largest value."""

    barrier: Barrier
    ranks: _Ranks
    value: BarrierValue


class Asked(Struct, frozen=True, array_like=True, tag=2, gc=False):
    """leader -> agent: a query for the state of a barrier at which the agent's ranks are missing."""

    barrier: Barrier


class Released(Struct, frozen=True, array_like=True, tag=3, gc=False):
    """leader -> agent: all ranks have arrived. An agent may also send it in response to ``Asked``."""

    barrier: Barrier
    value: BarrierValue


class Awaited(Struct, frozen=True, array_like=True, tag=4, gc=False):
    """leader -> agent: up to ``MAX_NAMED`` missing ranks, in response to a repeated ``Arrived``."""

    barrier: Barrier
    missing: _Ranks


BarrierMessage = Arrived | Asked | Released | Awaited
Outgoing = tuple[str, BarrierMessage]
"""A destination node and a message."""
Roster = Mapping[str, frozenset[int]]
"""The ranks of a generation by node."""


class Rosters:
    """A cache of each active generation's ranks by node, built from the replicated state."""

    def __init__(self) -> None:
        self._known: dict[RunGeneration, Roster] = {}

    def of(self, state: ClusterState, generation: RunGeneration) -> Roster | None:
        """Return a generation's ranks by node, or None if the generation is not active."""
        roster = self._known.get(generation)
        if roster is None and is_present(state.jobs.get(generation.job_id), generation):
            by_node: dict[str, set[int]] = {}
            job = state.jobs[generation.job_id]
            formed = job.generation if generation.number == job.generation_number else job.outgoing
            for member in formed.members if formed else ():
                by_node.setdefault(member.node, set()).add(member.rank)
            roster = {node: frozenset(ranks) for node, ranks in by_node.items()}
            self._known[generation] = roster
        return roster

    def forget(self, state: ClusterState) -> list[RunGeneration]:
        """Evict the generations that are no longer active, and return them."""
        finished = [
            cached
            for cached in self._known
            if not is_present(state.jobs.get(cached.job_id), cached)
        ]
        for generation in finished:
            del self._known[generation]
        return finished

    def __len__(self) -> int:
        return len(self._known)


def is_present(job: Job | None, generation: RunGeneration) -> bool:
    """Return whether ``generation`` is an active generation of an unfinished job.

    That is the newest generation, or an outgoing one that trains until the newest replaces it.
    """
    return (
        job is not None
        and job.status not in TERMINAL
        and job.run_id == generation.run_id
        and generation.number in job.generation_numbers
    )


def is_future_generation(job: Job | None, generation: RunGeneration) -> bool:
    """Return whether ``generation`` is newer than the local state, as after an agent's restart."""
    return job is None or (
        job.status not in TERMINAL
        and job.run_id == generation.run_id
        and generation.number > job.generation_number
    )


class AgentBarriers:
    """An agent's barrier state: where its ranks are waiting, and which barriers they have passed.

    A passed barrier is needed only until every other rank has received its release. Evicting it takes ``MAX_KEPT``
    later barriers, all of which such a rank must join while its agent keeps resending.
    """

    def __init__(self) -> None:
        self._waiting: dict[Barrier, dict[int, int]] = {}
        """The value of each rank that arrived and was not released."""
        self._due: set[Barrier] = set()
        """The barriers that were already pending at the last call to ``repeat``."""
        self._passed = _Passed()

    def arrive(self, barrier: Barrier, rank: int, value: int) -> Released | Arrived:
        """Record a local rank's arrival at a barrier. Only its first value counts.

        Return ``Released`` if the barrier was already passed, else the ``Arrived`` to send to the leader.

        Raises:
            BarrierMessageRejected: the rank is already waiting at ``MAX_OPEN`` other barriers.
        """
        passed = self._passed.value(barrier)
        if passed is not None:
            return Released(barrier, passed)
        ranks = self._waiting.get(barrier, {})
        if rank not in ranks and self._open_to(barrier.generation, rank) >= MAX_OPEN:
            raise BarrierMessageRejected("too_many_open")
        ranks.setdefault(rank, value)
        self._waiting[barrier] = ranks
        return _arrived(barrier, ranks)

    def release(self, message: Released) -> tuple[int, ...]:
        """Mark a pending barrier as passed, and return the local ranks that were waiting at it."""
        ranks = self._waiting.pop(message.barrier, None)
        if ranks is None:
            return ()
        self._passed.add(message.barrier, message.value)
        return tuple(sorted(ranks))

    def answer(self, asked: Asked) -> Arrived | Released | None:
        """Return the response to the leader's query about a barrier, or None if no rank has arrived."""
        value = self._passed.value(asked.barrier)
        if value is not None:
            return Released(asked.barrier, value)
        ranks = self._waiting.get(asked.barrier)
        return _arrived(asked.barrier, ranks) if ranks else None

    def waiting(self, barrier: Barrier) -> tuple[int, ...]:
        """Return the local ranks that are waiting at a barrier."""
        return tuple(self._waiting.get(barrier, ()))

    def unanswered(self) -> list[Arrived]:
        """Return an ``Arrived`` message for each barrier that is still pending."""
        return [_arrived(barrier, ranks) for barrier, ranks in self._waiting.items()]

    def repeat(self) -> list[Arrived]:
        """Return the arrivals to resend, which are those pending since the previous call."""
        due, self._due = self._due, set(self._waiting)
        return [_arrived(barrier, self._waiting[barrier]) for barrier in due & self._due]

    def forget(self, over: Iterable[RunGeneration]) -> None:
        """Drop ended generations; their waiting ranks will not be released."""
        gone = set(over)
        self._waiting = {b: r for b, r in self._waiting.items() if b.generation not in gone}
        self._passed.forget(gone)

    def __len__(self) -> int:
        return len(self._waiting)

    def _open_to(self, generation: RunGeneration, rank: int) -> int:
        return sum(
            barrier.generation == generation and rank in ranks
            for barrier, ranks in self._waiting.items()
        )


class _Gathering(Struct):
    missing: set[int]
    value: int
    nodes: set[str]
    """Nodes whose ranks have arrived, which must be notified of the release."""
    asked_s: float


class LeaderBarriers:
    """The leader's barrier state, which collects arrivals and releases complete barriers."""

    def __init__(self) -> None:
        self._open: dict[RunGeneration, dict[Barrier, _Gathering]] = {}
        self._released = _Passed()

    def arrived(self, roster: Roster, node: str, message: Arrived, now_s: float) -> list[Outgoing]:
        """Record the arrival of a node's ranks, and return the messages to send.

        Args:
            roster: the ranks of the message's generation, by node.
            now_s: the current monotonic time.

        Raises:
            BarrierMessageRejected: the ranks are not that node's, or too many barriers are open.
        """
        barrier = message.barrier
        value = self._released.value(barrier)
        if value is not None:
            return [(node, Released(barrier, value))]
        if not message.ranks or not roster.get(node, frozenset()).issuperset(message.ranks):
            raise BarrierMessageRejected("not_a_member")
        gathering = self._gathering(roster, message, now_s)
        repeats = node in gathering.nodes
        gathering.missing.difference_update(message.ranks)
        gathering.value = max(gathering.value, message.value)
        gathering.nodes.add(node)
        if not gathering.missing:
            return self._release(barrier, gathering.value)
        missing = tuple(sorted(gathering.missing)[:MAX_NAMED])
        responses: list[Outgoing] = [(node, Awaited(barrier, missing))] if repeats else []
        if now_s - gathering.asked_s < ASK_S:
            return responses
        gathering.asked_s = now_s
        absent = (name for name, ranks in roster.items() if ranks & gathering.missing)
        return [*responses, *((name, Asked(barrier)) for name in absent)]

    def released(self, message: Released) -> list[Outgoing]:
        """Release an open barrier that an agent reports as passed, and return the messages to send.

        An agent can only have passed it if all ranks had arrived.
        """
        if message.barrier not in self._open.get(message.barrier.generation, {}):
            return []
        return self._release(message.barrier, message.value)

    def missing(self) -> dict[Barrier, tuple[int, ...]]:
        """Return the ranks that each open barrier is still waiting for."""
        return {
            barrier: tuple(sorted(gathering.missing))
            for barriers in self._open.values()
            for barrier, gathering in barriers.items()
        }

    def forget(self, over: Iterable[RunGeneration]) -> None:
        """Drop all barrier state of the given finished generations."""
        gone = set(over)
        for generation in gone:
            self._open.pop(generation, None)
        self._released.forget(gone)

    def _gathering(self, roster: Roster, message: Arrived, now_s: float) -> _Gathering:
        barriers = self._open.setdefault(message.barrier.generation, {})
        gathering = barriers.get(message.barrier)
        if gathering is None:
            if len(barriers) >= MAX_GATHERED:
                raise BarrierMessageRejected("too_many_open")
            gathering = _Gathering(set().union(*roster.values()), message.value, set(), now_s)
            barriers[message.barrier] = gathering
        return gathering

    def _release(self, barrier: Barrier, value: int) -> list[Outgoing]:
        gathering = self._open.get(barrier.generation, {}).pop(barrier, None)
        self._released.add(barrier, value)
        message = Released(barrier, value)
        return [(node, message) for node in gathering.nodes] if gathering else []


class BarrierMessageRejected(Exception):
    """The rejection of a barrier message. ``reason`` names the counter that records it."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


class _Passed:
    """A cache of the values of each generation's last ``MAX_KEPT`` released barriers."""

    def __init__(self) -> None:
        self._values: dict[RunGeneration, dict[str, int]] = {}

    def add(self, barrier: Barrier, value: int) -> None:
        values = self._values.setdefault(barrier.generation, {})
        values[barrier.name] = value
        trim(values, MAX_KEPT)

    def value(self, barrier: Barrier) -> int | None:
        return self._values.get(barrier.generation, {}).get(barrier.name)

    def forget(self, over: Iterable[RunGeneration]) -> None:
        for generation in over:
            self._values.pop(generation, None)


def _arrived(barrier: Barrier, ranks: Mapping[int, int]) -> Arrived:
    return Arrived(barrier, tuple(ranks), max(ranks.values()))
