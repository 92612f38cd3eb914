"""What a node says of itself before the cluster has taken it in."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

from distroml.consensus.state import ClusterState
from distroml.model import Node
from distroml.node.config.settings import NodeSettings
from distroml.node.services.api import NodeServices
from distroml.node.services.parts import Parts


def services(proposer: Any, state: ClusterState, store_dir: Path) -> NodeServices:
    parts = SimpleNamespace(
        proposer=proposer,
        replica=SimpleNamespace(
            state=state, recent_events=lambda: (), listen=lambda listener: None
        ),
        history=SimpleNamespace(listen=lambda listener: None),
        replicator=SimpleNamespace(caught_up=None, is_behind=None),
        links=SimpleNamespace(subscribe=lambda channel, handler: None),
        history_placement=None,
        observations=None,
        demand=None,
        coordinator=SimpleNamespace(waiting=None),
        files=None,
        archive=None,
        datasets=None,
        inspection=None,
        blobs=SimpleNamespace(disk=None),
        config=SimpleNamespace(
            name="a",
            allowed_hosts=(),
            settings=NodeSettings(),
            certificate=None,
            oidc=None,
            store_dir=store_dir,
        ),
        heartbeats=SimpleNamespace(take=None),
        incarnation=1,
    )
    return NodeServices(cast(Parts, parts))


def test_a_former_life_with_the_same_number_does_not_say_that_the_log_was_applied(
    tmp_path: Path,
) -> None:
    """A node that lost its directory counts from 1 again, and applies what the log says of its first life."""
    proposer = SimpleNamespace(registered=False)
    former = Node(name="a", incarnation=1, http="", slots=1)
    node = services(proposer, ClusterState(nodes={"a": former}), tmp_path)
    assert not node.caught_up()
    proposer.registered = True
    assert node.caught_up()
