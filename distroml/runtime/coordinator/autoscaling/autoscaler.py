"""The leader's autoscaling loop, which proposes the decisions of ``plans`` and calls the provider.

A host's name is committed to the log before the provider is called, and every call is idempotent. A new leader
therefore just continues: it creates REQUESTED hosts and terminates TERMINATING ones.

A restored pool is inactive until the restore is confirmed, and then starts by listing the provider's hosts.
"""

from __future__ import annotations

import asyncio
import logging
import math
import secrets
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence, Set
from dataclasses import dataclass, field
from typing import Final, Protocol

from distroml.common.tasks import cancel_all
from distroml.consensus.handlers.nodes import nodes_with_ranks
from distroml.consensus.handlers.pools import awaits_adoption, awaits_confirmation, occupied_nodes
from distroml.consensus.state import ClusterState
from distroml.errors import DistroMLError
from distroml.model import GONE
from distroml.model.commands import AnyCommand, Outcome
from distroml.model.commands.pools import AdoptHosts, MoveHosts, NotePool, RequestHosts
from distroml.model.nodes.pools import COMING, SUFFIX_DIGITS, HostStatus, Pool
from distroml.model.nodes.provider_calls import Action, Answer, Call
from distroml.model.reports import NodeReport
from distroml.runtime.coordinator.autoscaling.answers import adoption_of, call_of, outcome_of
from distroml.runtime.coordinator.autoscaling.forecaster import Forecaster
from distroml.runtime.coordinator.autoscaling.plans import (
    BACKOFF,
    ConditionTimers,
    Situation,
    leaving_nodes,
    plan,
    recovering_nodes,
    requests_to_vacate,
)
from distroml.runtime.coordinator.autoscaling.provider import ProviderError

TURN_S: Final = 1.0
LIST_S: Final = 60.0
PROPOSE_TIMEOUT_S: Final = 5.0
MAX_CALLS: Final = 8
"""The most concurrent provider calls; each pool has at most one."""
_ACTIONS: Final[tuple[Action, ...]] = ("terminate", "create", "list")

_log = logging.getLogger(__name__)


class Leader(Protocol):
    """The interface that the autoscaler needs from its node."""

    @property
    def name(self) -> str: ...
    @property
    def cluster_id(self) -> str: ...
    def term(self) -> int | None:
        """Return the Raft term if this node is the leader and ready to decide, otherwise None."""
        ...

    def state(self) -> ClusterState: ...
    def report(self, node: str) -> NodeReport | None: ...
    def voters(self) -> dict[str, str]:
        """Return each voter's address by name; the address is empty if the voter does not listen."""
        ...

    def only_there(self, nodes: Set[str], /) -> Callable[[str], str]:
        """Return a function, valid for one autoscaling pass, that names data which exists only on ``nodes``.

        See ``Situation.only_there``.
        """
        ...

    async def propose(self, command: AnyCommand, timeout_s: float, *, term: int) -> Outcome: ...


@dataclass
class _Calls:
    """The state of one pool's provider calls. Each action backs off separately from the others."""

    set_index: int
    task: asyncio.Task[None] | None = None
    failures: Counter[Action] = field(default_factory=Counter)
    due_s: dict[Action, float] = field(default_factory=dict)
    last_s: dict[Action, float] = field(default_factory=dict)
    trouble: dict[Action, str] = field(default_factory=dict)
    vanished: frozenset[str] = frozenset()


class Autoscaler:
    """The loop that grows and shrinks pools. It runs on every node but acts only on the leader."""

    def __init__(
        self,
        node: Leader,
        forecaster: Forecaster,
        provider: Callable[[Call], Awaitable[Answer]] | None,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self._node, self._forecaster, self._provider = node, forecaster, provider
        self._monotonic = monotonic
        self._term: int | None = None
        self._patience = ConditionTimers()
        self._calls: dict[str, _Calls] = {}

    async def run(self) -> None:
        """Run an autoscaling pass every ``TURN_S`` until cancelled."""
        try:
            while True:
                await asyncio.sleep(TURN_S)
                try:
                    await self.turn()
                except DistroMLError as error:
                    _log.warning("pools: a decision could not be proposed: %s", error)
                except Exception:  # a bug in one pass must not crash the node
                    _log.exception("a turn of the autoscaler failed")
        finally:
            await cancel_all(self.under_way)

    @property
    def under_way(self) -> list[asyncio.Task[None]]:
        """The provider calls in progress."""
        return [
            calls.task for calls in self._calls.values() if calls.task and not calls.task.done()
        ]

    async def turn(self) -> None:
        """Propose scaling decisions and start the provider calls that are due, if this node is the leader."""
        term = self._node.term() if self._node.state().pools else None
        if term != self._term:
            await cancel_all(self.under_way)
            self._term, self._patience, self._calls = term, ConditionTimers(), {}
        if term is None:
            return
        if obstacle := self._obstacle():
            for pool in self._node.state().pools.values():
                await self._note_trouble(pool.name, obstacle, term)
            return
        await self._decide(term)
        pools = self._node.state().pools
        removed = [self._calls.pop(name).task for name in self._calls.keys() - pools.keys()]
        await cancel_all(list(filter(None, removed)))
        for pool in pools.values():
            self._begin_call(pool, term)

    def _obstacle(self) -> str:
        """Return the configuration problem that prevents autoscaling, or an empty string."""
        if self._provider is None:
            return (
                f"the leader, {self._node.name}, has no --provider-command; give it to each voter"
            )
        if not all(self._node.voters().values()):
            return "no host can join, since the leader listens for no peers; start it with --peers"
        return ""

    async def _decide(self, term: int) -> None:
        latest = await self._forecaster.get()
        state = self._node.state()
        # An older forecast does not know of the hosts that were requested since.
        if any(pool.changed_index > latest.state.index for pool in state.pools.values()):
            latest = await self._forecaster.get(fresh=True)
            state = latest.state
        pools = [
            pool
            for pool in state.pools.values()
            if not awaits_confirmation(state, pool) and not awaits_adoption(state, pool)
        ]
        has_terminated = any(pool.having(HostStatus.TERMINATED) for pool in pools)
        situation = Situation(
            state=state,
            forecast=latest.forecast,
            occupied=occupied_nodes(state),
            recovering=recovering_nodes(state),
            with_ranks=nodes_with_ranks(state) if has_terminated else frozenset(),
            voters=self._node.voters().keys(),
            report=self._node.report,
            only_there=self._node.only_there(leaving_nodes(state)),
            vanished={name for calls in self._calls.values() for name in calls.vanished},
        )
        self._patience.turn(self._monotonic())
        plans = {pool.name: plan(pool, situation, self._patience) for pool in pools}
        hosts = {
            name: _new_names(name, pool_plan.add)
            for name, pool_plan in plans.items()
            if pool_plan.add
        }
        if hosts:
            await self._propose([RequestHosts(hosts=hosts, as_of=latest.state.index)], term)
        await self._propose(
            (command for pool_plan in plans.values() for command in pool_plan.commands), term
        )
        to_vacate = {name for pool_plan in plans.values() for name in pool_plan.vacate}
        await self._propose(requests_to_vacate(state, to_vacate), term)

    def _begin_call(self, pool: Pool, term: int) -> None:
        state = self._node.state()
        if awaits_confirmation(state, pool):
            return
        calls = self._calls.setdefault(pool.name, _Calls(pool.set_index))
        if (calls.task and not calls.task.done()) or len(self.under_way) >= MAX_CALLS:
            return
        if calls.set_index != pool.set_index:
            calls.set_index, calls.due_s = pool.set_index, {}
        voters, now_s = self._node.voters(), self._monotonic()
        actions = _ACTIONS
        if awaits_adoption(state, pool):
            actions = ("list",)
            if not calls.failures["list"]:
                calls.due_s.pop("list", None)
        for action in sorted(actions, key=lambda name: calls.last_s.get(name, -math.inf)):
            call = call_of(
                action,
                pool,
                cluster_id=self._node.cluster_id,
                join=",".join(f"{name}={address}" for name, address in voters.items()),
                voters=voters.keys(),
                turn=calls.failures[action],
            )
            if call is None:
                calls.trouble.pop(action, None)
            elif now_s >= calls.due_s.get(action, now_s):
                calls.last_s[action] = now_s
                calls.task = asyncio.create_task(self._call(pool, call, calls, term))
                return

    async def _call(self, pool: Pool, call: Call, calls: _Calls, term: int) -> None:
        assert self._provider is not None
        action, state = call.action, self._node.state()
        nodes, adopts = state.nodes, action == "list" and awaits_adoption(state, pool)
        gone = {name for name in pool.hosts if name not in nodes or nodes[name].status in GONE}
        gone.difference_update(pool.having(*COMING))
        commands: Sequence[AnyCommand] = ()
        try:
            answer = await self._provider(call)
            if adopts:
                commands, trouble = [adoption_of(pool, answer)], ""
            else:
                commands, trouble = outcome_of(pool, call, answer)
            if action == "list":
                listed = {host.name for host in answer.hosts if host.state == "exists"}
                calls.vanished = frozenset(gone - listed)
        except ProviderError as error:
            trouble = str(error)
            if action == "list":
                calls.vanished = frozenset()  # they may be back
        calls.failures[action] = calls.failures[action] + 1 if trouble else 0
        pause_s = LIST_S if action == "list" and not adopts else 0.0
        if trouble:
            pause_s = BACKOFF.pause_s(calls.failures[action])
            _log.warning("pool %s: %s; next try in %g s", pool.name, trouble, pause_s)
        calls.due_s[action], calls.trouble[action] = self._monotonic() + pause_s, trouble
        try:
            await self._propose(commands, term)
            troubles = (calls.trouble.get(name) for name in _ACTIONS)
            await self._note_trouble(pool.name, next(filter(None, troubles), ""), term)
        except DistroMLError as error:  # the call is repeated, here or by the next leader
            _log.warning("pool %s: the provider's answer is not recorded: %s", pool.name, error)

    async def _note_trouble(self, name: str, trouble: str, term: int) -> None:
        pool = self._node.state().pools.get(name)
        if pool is not None and pool.trouble != trouble:
            await self._propose([NotePool(pool=name, trouble=trouble)], term)

    async def _propose(self, commands: Iterable[AnyCommand], term: int) -> None:
        for command in commands:
            if message := _for_the_log(command):
                _log.info("%s", message)
            outcome = await self._node.propose(command, PROPOSE_TIMEOUT_S, term=term)
            if outcome.error:
                _log.warning("pools: %s was refused: %s", type(command).__name__, outcome.detail)


def _new_names(pool: str, count: int) -> tuple[str, ...]:
    return tuple(
        dict.fromkeys(f"{pool}-{secrets.token_hex(SUFFIX_DIGITS // 2)}" for _ in range(count))
    )


def _for_the_log(command: AnyCommand) -> str:
    if isinstance(command, RequestHosts):
        return "; ".join(
            f"pool {name}: requests {', '.join(hosts)}" for name, hosts in command.hosts.items()
        )
    if isinstance(command, AdoptHosts):
        return f"pool {command.pool}: hosts found after the restore: {', '.join(command.provider_ids) or 'none'}"
    if isinstance(command, MoveHosts):
        what = f"pool {command.pool}: {', '.join(command.hosts)}: {command.status or 'removed'}"
        return f"{what} ({command.reason})" if command.reason else what
    return ""
