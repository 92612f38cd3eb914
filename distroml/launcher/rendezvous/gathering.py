"""Pure logic that decides when the launchers at the endpoint can form a run, and with which members."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from distroml.launcher.rendezvous.messages import Peer, Run, Status
from distroml.launcher.rendezvous.options import Options

FOUNDERS: Final = 3
QUIET_S: Final = 1.25
"""Time that an endpoint listens before it creates a run. The voters of a live run call it within this time."""
MAX_NAMED: Final = 8


@dataclass
class _Caller:
    status: Status
    first_s: float
    last_s: float


class Gathering:
    """The launchers that wait at the endpoint, including the one that listens there."""

    def __init__(self, options: Options, opened_s: float) -> None:
        self._options = options
        self._opened_s = opened_s
        self._callers: dict[str, _Caller] = {}

    def record_call(self, status: Status, now_s: float) -> str:
        """Record a launcher's call, and return the reason if it is refused, or else an empty string."""
        peer = status.peer
        caller = self._callers.setdefault(peer.name, _Caller(status, now_s, now_s))
        caller.status, caller.last_s = status, now_s
        if peer.node_rank is None or status.run:
            return ""
        for other in self._callers.values():
            is_rival = other.status.peer.node_rank == peer.node_rank and not other.status.run
            # A caller with the same rank that has not called since may be this launcher's dead predecessor.
            if is_rival and other.first_s < caller.first_s < other.last_s:
                del self._callers[peer.name]
                return (
                    f"--node-rank {peer.node_rank} was also given on {other.status.peer.host}. Give each host its own; "
                    f"those from {self._options.most} on are spares."
                )
        return ""

    def waits_for(self, now_s: float) -> str:
        """Drop expired callers, and return what a new run is waiting for, or an empty string if it can be created."""
        options = self._options
        self._callers = {
            name: caller
            for name, caller in self._callers.items()
            if now_s - caller.last_s < options.expiry_s and not caller.status.end
        }
        statuses = [caller.status for caller in self._callers.values()]
        if members := [status.peer.host for status in statuses if status.run]:
            return f"the run on {named(members)} to regain its quorum or to end"
        if reason := _missing([status.peer for status in statuses], options) or _doubted(
            statuses, options
        ):
            return reason
        enough_s = sorted(caller.first_s for caller in self._callers.values())[options.fewest - 1]
        if len(statuses) < options.most and now_s < enough_s + options.last_call_s:
            return (
                f"more hosts, for {options.last_call_s:g} s (--rdzv-conf last_call_timeout): "
                f"{len(statuses)} of at most {options.most} are here"
            )
        return "word of a run that has already begun" if now_s < self._opened_s + QUIET_S else ""

    def create_run(self, cluster_id: str, address: str) -> Run:
        """Create a run from the waiting launchers. Those that called over loopback get the endpoint's ``address``."""
        peers = [self._callers[name].status.peer for name in sorted(self._callers)]
        founders = tuple(
            replace(peer, address=peer.address or address) for peer in peers[:FOUNDERS]
        )
        working = peers[: self._options.most]
        ranks = sorted(peer.ranks for peer in working)
        return Run(
            cluster_id=cluster_id,
            founders=founders,
            voters=founders,
            voter_count=len(founders),
            hosts=len(working),
            last_name=working[-1].name,
            workers=sum(ranks) + ranks[-1] * (self._options.most - len(working)),
            min_workers=sum(ranks[: self._options.fewest]),
        )


def named(names: Sequence[str]) -> str:
    """Join the first few names with commas, followed by a count of the rest."""
    more = f" and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else ""
    return ", ".join(names[:MAX_NAMED]) + more


def _missing(peers: Sequence[Peer], options: Options) -> str:
    """Describe the hosts that are missing or share a node rank, or return an empty string."""
    if options.node_rank is None:
        if len(peers) >= options.fewest:
            return ""
        hosts = named(sorted(peer.host for peer in peers))
        return f"more hosts: {len(peers)} of {options.fewest} have come ({hosts})"
    counts = Counter(peer.node_rank for peer in peers)
    if absent := [str(rank) for rank in range(options.most) if not counts[rank]]:
        return f"the hosts with --node-rank {named(absent)}"
    twice = [str(rank) for rank, count in counts.items() if count > 1]
    return f"all but one host with --node-rank {named(twice)} to leave" if twice else ""


def _doubted(statuses: Sequence[Status], options: Options) -> str:
    """Return what to wait for if a new run could duplicate a live or finished one, or else an empty string.

    A new run needs a freshly started launcher. It also waits while the unreachable voters of an earlier run could still
    form a majority.
    """
    fresh_hosts = Counter(status.peer.host for status in statuses if not status.has_lost_run)
    if not fresh_hosts:
        return "a lost host to return, or to be started again"
    for status in statuses:
        # Voters read from the cache may belong to a cancelled job whose hosts are gone, so they are ignored once all
        # hosts are present.
        if status.doubt and (status.has_lost_run or len(statuses) < options.most):
            silent = Counter(status.doubt.hosts) - fresh_hosts
            if silent.total() >= status.doubt.majority:
                return f"an answer from {named(sorted(silent))}, where this run may still be going on (another --rdzv-id begins a new one)"
    return ""
