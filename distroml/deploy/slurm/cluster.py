"""Starts an allocation's cluster with TLS, and writes the credentials for its owner."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from distroml.client import AsyncClient
from distroml.client.login.credentials_file import CredentialsFile, Login
from distroml.deploy.slurm import layout
from distroml.deploy.slurm.layout import Node
from distroml.deploy.slurm.state import StateDirectory
from distroml.deploy.slurm.step import Step
from distroml.errors import Unauthorized, Unavailable
from distroml.model import NodeStatus
from distroml.security.bootstrap import bootstrap

if TYPE_CHECKING:
    from distroml.client import types

CALL_TIMEOUT_S: Final = 120.0
"""The API call timeout. It is generous because a failure can waste a long-awaited allocation."""
POLL_TIMEOUT_S: Final = 5.0
_WITHOUT_NODES_TORCH: Final = ("script", "python", "environment", "image")
"""The spec fields that each let a job start on a node without torch."""


@dataclass(frozen=True)
class Cluster:
    """The running nodes of an allocation, with an API client that has admin rights."""

    nodes: list[Node]
    client: AsyncClient
    step: Step

    @property
    def slots(self) -> int:
        return sum(node.slots for node in self.nodes)

    async def usable_slots(self) -> int:
        """Return the total slots of the nodes that can currently start workers."""
        return sum(view["slots"] for view in await self._alive() if view["ready"])

    async def wait_for_nodes(
        self, *, to_train: bool, spec: Mapping[str, Any] | None = None
    ) -> None:
        """Wait until all nodes have joined and, with ``to_train``, are ready to start workers.

        Raises:
            Unavailable: a node cannot start workers, either at all or for the job with this ``spec``.
        """
        needs_torch = spec is not None and not any(map(spec.get, _WITHOUT_NODES_TORCH))

        async def missing() -> set[str]:
            try:
                views = await asyncio.wait_for(self._alive(), POLL_TIMEOUT_S)
            except (TimeoutError, Unavailable, Unauthorized):
                views = []  # the nodes are starting, or do not know the token yet
            if to_train:
                views = [view for view in views if _is_ready(view, needs_torch=needs_torch)]
            ready_names = {view["name"] for view in views}
            return {node.host for node in self.nodes if node.name not in ready_names}

        await self.step.wait_for(missing)

    async def _alive(self) -> list[types.NodeView]:
        urls = {node.url for node in self.nodes}  # ignore the previous allocation's entries
        return [
            view
            for view in (await self.client.nodes())["nodes"]
            if view["http"] in urls and view["status"] in (NodeStatus.ALIVE, NodeStatus.DRAINING)
        ]


def _is_ready(view: types.NodeView, *, needs_torch: bool) -> bool:
    torch_problem = view.get("unfit_for_adapters") if needs_torch and view["slots"] else ""
    if why := view["unfit"] or torch_problem:
        raise Unavailable(f"{view['name']} cannot start workers: {why}")
    return bool(view["ready"] or view["status"] == NodeStatus.DRAINING or not view["slots"])


@contextlib.asynccontextmanager
async def started(
    step: Step, addresses: Mapping[str, str], state: StateDirectory
) -> AsyncIterator[Cluster]:
    """Have the tasks of ``step`` start their nodes, and wait until all have joined.

    Raises:
        Unavailable: a host failed, or took too long.
    """
    nodes = layout.place(step.offers, addresses)
    hosts = {node.name: [node.address, "localhost"] for node in nodes}  # localhost: for ssh -L
    files = bootstrap(state.pki, hosts, cluster=layout.CLUSTER_ID)
    step.start_nodes(layout.plan(nodes, files))
    urls = tuple(node.url for node in nodes[: layout.VOTERS])
    token = files.admin_token.read_text().strip()
    async with CredentialsFile(state.credentials).editing() as logins:
        logins[:] = [Login(urls=urls, token=token, authorities=files.ca.read_text())]
    async with AsyncClient(urls, token=token, ca_file=files.ca, timeout_s=CALL_TIMEOUT_S) as client:
        cluster = Cluster(nodes, client, step)
        await cluster.wait_for_nodes(to_train=False)
        yield cluster
