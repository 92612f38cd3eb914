"""Pure logic that decides when the launchers at the endpoint can form a run, and with which members."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import accumulate
from typing import Final

from msgspec.structs import replace

from distroml.launcher.rendezvous.messages import Peer, Run, Status
from distroml.launcher.rendezvous.options import Options
from distroml.launcher.rendezvous.quorum.revival import MAX_ABANDONED
from distroml.launcher.rendezvous.quorum.voters import founders_among
from distroml.launcher.rendezvous.roster import Heard, named
from distroml.launcher.rendezvous.uniqueness import are_apart, common_to, differing_word, misfit
from distroml.spec import MAX_SCRIPT_RANKS

FOUNDERS: Final = 3
QUIET_S: Final = 1.25
"""Time that an endpoint listens before it creates a run. The voters of a live run call it within this time."""


class Gathering:
    """The launchers that the endpoint hears at one moment, including itself (``own``)."""

    def __init__(self, own: Status, present: Sequence[Heard], options: Options) -> None:
        self._own, self._options = own, options
        self._members = [heard.status for heard in present if heard.status.run]
        self._waiting = [
            heard
            for heard in present
            if not heard.status.run
            and heard.status.terms == own.terms
            and not are_apart(own, heard.status)
        ]

    def waits_for(self, opened_s: float, now_s: float) -> str:
        """Return what a new run is waiting for, or an empty string if it can be created."""
        options = self._options
        for member in self._members:
            if not (why := misfit(self._own, member)):
                return f"the run on {member.peer.host} to regain its quorum or to end"
            if not member.is_short:  # otherwise it ends when it hears of the new run
                return another_job(member, why)
        statuses = [heard.status for heard in self._waiting]
        if reason := _missing([status.peer for status in statuses], options) or _doubted(
            statuses, options
        ):
            return reason
        enough_s = sorted(heard.first_s for heard in self._waiting)[options.fewest - 1]
        if len(statuses) < options.most and now_s < enough_s + options.last_call_s:
            return (
                f"more hosts, for {options.last_call_s:g} s (--rdzv-conf last_call_timeout): "
                f"{len(statuses)} of at most {options.most} are here"
            )
        return "word of a run that has already begun" if now_s < opened_s + QUIET_S else ""

    def create_run(self, cluster_id: str, address: str, wall_s: float) -> Run:
        """Create a run from the waiting launchers. Those that called over loopback get the endpoint's ``address``."""
        most = self._options.most
        statuses = sorted(
            (heard.status for heard in self._waiting), key=lambda status: status.peer.name
        )
        alike = [
            status for status in statuses if not differing_word(status.command, self._own.command)
        ]
        if self._options.node_rank is None and len(alike) >= most:
            statuses = alike  # the others may belong to a second job at the same endpoint
        command = common_to([status.command for status in statuses[:most]])
        peers = [status.peer for status in statuses if not differing_word(status.command, command)]
        locations = {peer.name: peer.location for peer in peers}
        chosen = founders_among(locations, self._own.peer.name, FOUNDERS)
        founders = tuple(
            replace(peer, address=peer.address or address) for peer in peers if peer.name in chosen
        )
        totals = accumulate(peer.ranks for peer in peers[:most])
        working = peers[: sum(total <= MAX_SCRIPT_RANKS for total in totals)]
        ranks = sorted(peer.ranks for peer in working)
        doubted = {
            peer: None for status in statuses if status.doubt for peer in status.doubt.voters
        }
        return Run(
            cluster_id=cluster_id,
            job_key=cluster_id,
            began_at=wall_s,
            command=command,
            founders=founders,
            voters=founders,
            voter_count=len(founders),
            abandoned=tuple(doubted)[:MAX_ABANDONED],
            endpoint=self._own.peer.name,
            size=len(peers),
            hosts=len(working),
            last_name=working[-1].name,
            workers=min(sum(ranks) + ranks[-1] * (most - len(working)), MAX_SCRIPT_RANKS),
            min_workers=sum(ranks[: self._options.fewest]),
        )


def another_job(member: Status, why: str) -> str:
    """Describe the wait of a launcher whose command differs from that of a member's run."""
    return f"the run on {member.peer.host} to end, which has the same --rdzv-id but another command ({why})"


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
    fresh = Counter(status.peer.place for status in statuses if not status.lost_job)
    if not fresh:
        return "a lost host to return, or to be started again"
    for status in statuses:
        # Voters read from the cache may belong to a cancelled job whose hosts are gone, so they are ignored once all
        # hosts are present.
        if status.doubt and (status.lost_job or len(statuses) < options.most):
            voters = Counter(voter.place for voter in status.doubt.voters)
            silent = voters - Counter({place: fresh[place] for place in voters})
            if silent.total() >= status.doubt.majority:
                return f"an answer from {named(sorted(silent))}, where this run may still be going on (another --rdzv-id begins a new one)"
    return ""
