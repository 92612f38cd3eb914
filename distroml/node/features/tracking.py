"""Connects the experiment tracking service to a node's components."""

from __future__ import annotations

from collections.abc import Callable

from distroml.http.experiments.params import params_of
from distroml.node.config.checked import NodeConfig
from distroml.node.services.api import NodeServices
from distroml.runtime.history.storage.store import HistoryStore
from distroml.runtime.integrations.trackers.follower import Sources
from distroml.runtime.integrations.trackers.opening import Sinks


def tracking_sources(
    config: NodeConfig, services: NodeServices, history: HistoryStore, clock: Callable[[], float]
) -> Sources:
    return Sources(
        state=services.state,
        propose=services.propose,
        history=history,
        caught_up=services.history.caught_up,
        sinks=Sinks(config.name, config.secrets_dir, params_of),
        clock=clock,
    )
