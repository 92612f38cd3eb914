"""Reads the Raft log of a node that is not running, with blocking I/O."""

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
    """The cluster state and Raft metadata read from a stopped node's log.

    All entries are applied, because even those not known to be committed may have been acknowledged.
    """

    state: ClusterState
    last_index: int
    last_term: int
    last_at: float
    """The time at which the log's last command was proposed."""
    unconfirmed: int
    """The number of commands that are not known to be committed."""
    timeline: int
    voters: tuple[str, ...]
    addresses: dict[str, Address]
    """The addresses of the voters and of all nodes named in the settings."""
    fenced: bool
    """Whether the node found that this log is not the cluster's, and refuses to start with it."""

    def refounding(self, request: str) -> Refounding | None:
        """Return the record of an earlier restore or revival made by the same request, if any."""
        return next(
            (record for record in self.state.refoundings if record.request == request), None
        )


def stopped_log(config: NodeConfig) -> StoppedLog | None:
    """Read and replay this node's Raft log. Return None if it is missing or empty.

    A damaged log raises the same errors as it does at startup.
    """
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
    times = [job.changed_at for job in state.jobs.values()]
    times += [node.changed_at for node in state.nodes.values()]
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
