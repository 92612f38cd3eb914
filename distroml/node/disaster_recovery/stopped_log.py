"""Reads the log of a node that is not running. Blocking."""

from __future__ import annotations

import logging

from msgspec import Struct

from distroml.consensus.disaster_recovery.refounding import read_log
from distroml.consensus.raft.storage.directory import QUARANTINED
from distroml.consensus.raft.types import UnreadableEntry
from distroml.consensus.replica import Replica
from distroml.consensus.state import ClusterState
from distroml.consensus.transport.address_book import AddressBook
from distroml.consensus.transport.peers import Address
from distroml.errors import ConfigError
from distroml.model.backups import Refounding
from distroml.model.commands import decode_entry
from distroml.node.config.checked import NodeConfig

_log = logging.getLogger("distroml.node")


class StoppedLog(Struct, frozen=True, kw_only=True):
    """With all of its entries applied: those that it does not know to be committed may have been acknowledged."""

    state: ClusterState
    last_index: int
    last_term: int
    last_at: float
    """When its last command was proposed."""
    unconfirmed: int
    """Commands that it does not know to be committed."""
    timeline: int
    voters: tuple[str, ...]
    addresses: dict[str, Address]
    """Of the voters, and of all that the flags name."""
    fenced: bool
    """The node has found that this log is not the cluster's, and does not start with it."""

    def refounding(self, request: str) -> Refounding | None:
        return next((one for one in self.state.refoundings if one.request == request), None)


def stopped_log(config: NodeConfig) -> StoppedLog | None:
    """None if there is none, or nothing is in it. Raises what a start raises for a damaged one."""
    directory = config.data_dir / "raft"
    if not directory.exists():
        return None
    log = read_log(directory, cluster_id=config.settings.cluster_id, name=config.name)
    if log.snapshot is None and not log.entries:
        return None
    replica = Replica()
    if log.snapshot is not None:
        try:
            replica.restore(log.snapshot.index, log.snapshot.blob)
        except ValueError as error:
            raise ConfigError(f"{directory} cannot be read: {error}.", field="data_dir") from None
    for index, data in log.entries:
        try:
            replica.apply(index, data)
        except (MemoryError, RecursionError, UnreadableEntry):
            raise
        except Exception:  # as in a running node
            _log.exception("entry %d could not be applied, and is treated as a no-op", index)
    state = replica.state
    times = [one.changed_at for one in state.jobs.values()]
    times += [one.changed_at for one in state.nodes.values()]
    return StoppedLog(
        state=state,
        last_index=log.last_index,
        last_term=log.last_term,
        last_at=decode_entry(log.entries[-1][1]).at if log.entries else max(times, default=0.0),
        unconfirmed=sum(index > log.known_committed for index, _ in log.entries),
        timeline=log.timeline,
        voters=log.voters or tuple(config.voters),
        addresses=AddressBook(config.name, config.voters, None).known_with(log.membership),
        fenced=(directory / QUARANTINED).exists(),
    )
