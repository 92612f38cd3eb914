"""The real autoscaler and state machine, with a cloud and a clock that a test controls."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Set
from typing import Any

from distroml.consensus.handlers.pools import occupied_nodes
from distroml.consensus.state import ClusterState
from distroml.errors import Unavailable
from distroml.model import GONE, NodeStatus
from distroml.model.commands import AnyCommand, Outcome, SetNodeStatus
from distroml.model.nodes.inventory import Inventory
from distroml.model.nodes.pools import Pool
from distroml.model.nodes.provider_calls import Answer, Call, HostAnswer
from distroml.model.reports import NodeReport
from distroml.runtime.coordinator.autoscaling.autoscaler import Autoscaler
from distroml.runtime.coordinator.autoscaling.forecaster import CachedForecast, Forecaster
from distroml.runtime.coordinator.autoscaling.provider import ProviderError
from distroml.runtime.coordinator.autoscaling.supply import ExternalPool
from distroml.spec.node_labels import parse_labels
from tests.builders import Log, node
from tests.consensus.handlers.test_pools import set_pool


class _FreshForecaster(Forecaster):
    """Keeps no forecast for its cost, which is measured in real time."""

    async def get(
        self, external: ExternalPool | None = None, *, fresh: bool = False
    ) -> CachedForecast:
        return await super().get(external, fresh=True)


class World:
    """The voter a without slots, and pool p of up to 4 hosts with 2 slots, which waits 10 s, 60 s and 100 s."""

    name, cluster_id = "a", "test"

    def __init__(self, **settings: Any) -> None:
        self.log, self.now_s, self._term = Log(), 0.0, 0
        self.cloud: dict[str, dict[str, str]] = {}
        """The hosts that exist, with their variables."""
        self.calls: Counter[str] = Counter()
        self.created: set[str] = set()
        self.capacity: dict[str, int] = {}
        self.boots = True
        self.fails_before = self.fails_after = self.cut_off = False
        """The provider, before or after it has acted; proposals."""
        self.voting, self.storing = {"a"}, set[str]()
        self.given_up: set[str] = set()
        """Hosts that may be terminated although they are ``storing``."""
        self.reported: dict[str, Any] = {}
        self.log.ok(node("a", slots=0))
        usual = {"max_hosts": 4, "slots": 2, "idle_after_s": 60, "join_timeout_s": 100}
        self.log.ok(set_pool(**(usual | settings)))
        self.elect()

    @property
    def pool(self) -> Pool:
        return self.log.state.pools["p"]

    @property
    def wall_s(self) -> float:
        return self.now_s

    def statuses(self) -> list[str]:
        return [one.status.value for one in self.pool.hosts.values()]

    def elect(self, *, has_provider: bool = True) -> None:
        """A leader that knows only the log."""
        self._term += 1
        forecaster = _FreshForecaster(self.state, self.report)
        provider = self.provider if has_provider else None
        self.autoscaler = Autoscaler(self, forecaster, provider, lambda: self.now_s)

    async def run(self, seconds: int, step_s: int = 5) -> None:
        for _ in range(0, seconds, step_s):
            self.now_s += step_s
            try:
                await self.autoscaler.turn()
            except Unavailable:
                assert self.cut_off
            await asyncio.gather(*self.autoscaler.under_way)
            self.advance_nodes(step_s)

    def advance_nodes(self, step_s: int) -> None:
        for name, variables in self.cloud.items() if self.boots else ():
            if name not in self.state().nodes:
                self.log.ok(node(name, slots=int(variables["DISTROML_SLOTS"])))

    def lose(self, name: str) -> None:
        if (known := self.state().nodes.get(name)) and known.status not in GONE:
            self.log.ok(SetNodeStatus(name=name, incarnation=1, status=NodeStatus.LOST, reason=""))

    async def provider(self, call: Call) -> Answer:
        self.calls[call.action] += 1
        if self.fails_before:
            raise ProviderError("it is down")
        pool, told = call.pool.name, []
        for host in call.hosts:
            assert host.name in self.state().pools[pool].hosts
            if call.action == "terminate":
                known = self.state().nodes.get(host.name)
                is_up = known is not None and known.status not in GONE
                assert not is_up or host.name not in occupied_nodes(self.state())
                assert host.name not in (self.storing - self.given_up) & self.cloud.keys()
                assert host.name not in self.voting
                self.cloud.pop(host.name, None)
                self.lose(host.name)
                told.append(HostAnswer(name=host.name, state="gone"))
            elif host.name in self.cloud or len(self._of(pool)) < self.capacity.get(pool, 999):
                self.cloud[host.name] = host.environment
                self.created.add(host.name)
                told.append(HostAnswer(name=host.name, state="exists", id=f"i-{host.name}"))
            else:
                told.append(HostAnswer(name=host.name, state="no_capacity", message="sold out"))
        if call.action == "list":
            told = [HostAnswer(name=name, state="exists") for name in self._of(pool)]
        if self.fails_after:
            raise ProviderError("it timed out")
        return Answer(hosts=tuple(told))

    def _of(self, pool: str) -> list[str]:
        return [name for name in self.cloud if name.startswith(f"{pool}-")]

    # As ``Leader``.

    def term(self) -> int:
        return self._term

    def state(self) -> ClusterState:
        return self.log.state

    def report(self, node: str) -> NodeReport | None:
        if node not in self.cloud:
            return None
        labels = parse_labels(self.cloud[node]["DISTROML_LABELS"])
        usual = {"inventory": Inventory(labels=labels, secrets={}), "applied_index": 10**9}
        return NodeReport(
            node=node, incarnation=1, sequence=1, at=0, slots=2, **(usual | self.reported)
        )

    def voters(self) -> dict[str, str]:
        return {name: f"{name}:7101" for name in sorted(self.voting)}

    def only_there(self, draining: Set[str]) -> Callable[[str], str]:
        return lambda name: "checkpoints" if name in self.storing & draining else ""

    async def propose(self, command: AnyCommand, timeout_s: float, *, term: int) -> Outcome:
        if self.cut_off:
            raise Unavailable("no majority")
        return self.log(command, at=self.wall_s).outcome
