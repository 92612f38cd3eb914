"""The node components that serve dataset indexes, chunks and previews, and that commit the results of dataset tasks."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from distroml.consensus.state import ClusterState
from distroml.model import Job
from distroml.model.commands import AnyCommand, Outcome
from distroml.model.datasets.task_jobs import Order
from distroml.node.config.checked import NodeConfig
from distroml.node.services.dataset_previews import Previews
from distroml.runtime.datasets.cache.server.service import ChunkService, ChunkSettings, Confined
from distroml.runtime.datasets.registry.finishing import Finisher, finisher_of
from distroml.runtime.datasets.registry.indexes import Indexes, can_read_indexes
from distroml.runtime.storage.blobs.service import Blobs
from distroml.runtime.storage.peers.rpc import Links
from distroml.runtime.workspace.isolation.sandboxes import Sandboxes

if TYPE_CHECKING:
    from distroml.runtime.datasets.registry import results


class NodeDatasets:
    """A node's dataset indexes, chunk cache, previews and task finisher.

    This implements ``http.services.Datasets``.

    Args:
        current: returns whether ``state`` has everything acknowledged before this node started.
        leader: returns the leader's name, or None if it is unknown.
    """

    def __init__(
        self,
        config: NodeConfig,
        *,
        blobs: Blobs,
        links: Links,
        sandboxes: Sandboxes | None,
        state: Callable[[], ClusterState],
        current: Callable[[], bool],
        leader: Callable[[], str | None],
        propose: Callable[[AnyCommand, float], Awaitable[Outcome]],
    ) -> None:
        self._blobs = blobs
        indexes, is_able = Indexes(blobs), can_read_indexes()
        self.index, self.encoded = indexes.index, indexes.encoded
        settings = ChunkSettings(
            node=config.name,
            data_dir=config.data_dir,
            cache_dir=config.data_cache_dir,
            budget_bytes=config.data_cache_bytes,
            stores=config.stores,
        )
        self.chunks = ChunkService(
            settings,
            links=links,
            state=state,
            current=current,
            indexes=indexes,
            propose=propose,
            confined=_confined(sandboxes) if sandboxes else None,
        )
        self.previews = Previews(indexes.index, self.chunks.supply)
        self.preview = self.previews.preview
        self.finisher = Finisher(
            state=state,
            acts=lambda: (
                is_able and current() and finisher_of(state().nodes, leader()) == config.name
            ),
            propose=propose,
            outcome_of=self._outcome_of,
            store=indexes.store,
        )

    async def _outcome_of(self, job: Job, order: Order) -> results.Outcome:
        from distroml.runtime.datasets.registry import (
            results,  # a node without slots may have no numpy
        )

        return await results.outcome_of(self._blobs, job, order)


def _confined(sandboxes: Sandboxes) -> Confined:
    uids = {project: user.uid for project, user in sandboxes.settings.users.items()}
    return Confined(sandboxes.control_path, uids)
