"""Pure logic that decides when a run that has lost its quorum continues in a new cluster, and who founds it.

Raft cannot replace a majority of its voters, since they may only be cut off. The launchers know more: which voters have
certainly exited or were replaced, and how many hosts the silent ones would need in order to train.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence, Set
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from distroml.launcher.rendezvous.messages import Peer, Revival, Run, Status
from distroml.launcher.rendezvous.options import Options
from distroml.launcher.rendezvous.roster import named

MAX_ABANDONED: Final = 8


@dataclass(frozen=True, kw_only=True)
class Survivors:
    """The launchers that a member without a quorum still hears."""

    run: Run
    members: Sequence[Status]
    """The members of the run's cluster, including this one."""
    newcomers: Sequence[Status] = ()
    """The launchers that wait to join the run."""
    gone: Set[str]
    """The names of the launchers that have certainly left the cluster."""
    gone_learners: int = 0
    """How many of the run's hosts without a vote had already left when they were first missed."""

    @property
    def unheard(self) -> list[Peer]:
        """The known voters that neither answer nor have certainly left."""
        accounted = self.gone | {member.peer.name for member in self.members}
        return [voter for voter in self.run.voters if voter.name not in accounted]

    @property
    def present_voters(self) -> int:
        names = {member.peer.name for member in self.members}
        return sum(voter.name in names for voter in self.run.voters)

    @property
    def gone_voters(self) -> int:
        return sum(voter.name in self.gone for voter in self.run.voters)

    @property
    def replaced_voters(self) -> int:
        """The number of silent voters whose node rank, host name or endpoint a later launcher has taken."""
        voters = {voter.name for voter in self.run.voters}
        others = [
            status for status in (*self.newcomers, *self.members) if status.peer.name not in voters
        ]
        count = 0
        for voter in self.unheard:
            listened = voter.name == self.run.endpoint
            for other in others:
                is_later = not other.run or other.peer.started_at > voter.started_at
                if (is_later and other.peer.place == voter.place) or (listened and other.listens):
                    others.remove(other)
                    count += 1
                    break
        return count

    @property
    def others_may_lead(self) -> bool:
        """Whether the voters that do not answer could have a quorum by themselves."""
        return self.run.voter_count - self.present_voters - self.gone_voters >= self.run.majority

    def agree_on(self, heir: Peer) -> bool:
        """Return whether no other launcher knows a better heir."""
        others = (status for status in (*self.members, *self.newcomers) if status.peer != heir)
        return all(status.heir in (heir, None) for status in others)


def heir_among(statuses: Iterable[Status]) -> Peer | None:
    """Return the member without a quorum whose node knows the newest generation of the job.

    A voter is preferred, since it has seen the connections of the lost hosts close.
    """
    candidates = [
        (-status.generation, not status.votes, status.peer.name, status.peer)
        for status in statuses
        if status.run and status.generation is not None and not status.has_quorum
    ]
    return min(candidates)[-1] if candidates else None


def revival_waits_for(
    survivors: Survivors, options: Options, *, lost_s: float, expiry_s: float, was_cut_off: bool
) -> str:
    """Return what a revival has to wait for, or an empty string if it is both safe and useful.

    Args:
        lost_s: the time since the run last had a quorum.
        expiry_s: the time in which every living launcher is heard again.
        was_cut_off: whether the others have had time to go on without this member, and thus to finish the job.
    """
    run, members, newcomers = survivors.run, survivors.members, survivors.newcomers
    hosts = named([voter.host for voter in survivors.unheard]) or "the other hosts"
    # A new cluster helps voters that cannot agree on a leader, but not a single one that cannot lead.
    is_stuck = run.voter_count > 1 and lost_s >= options.quorum_timeout_s
    is_electing = survivors.present_voters >= run.majority and not is_stuck
    if is_electing or any(member.has_quorum for member in members):
        return f"a quorum of {named([f'{voter.host} at {voter.link}' for voter in run.voters])}"
    if (count := len(members) + len(newcomers)) < options.fewest:
        if survivors.unheard:
            return silence([voter.host for voter in survivors.unheard])
        return shortage(count, options)
    lost = survivors.gone_voters + survivors.replaced_voters
    silent_voters = run.voter_count - survivors.present_voters - lost
    silent_hosts = max(run.size - len(members) - lost - survivors.gone_learners, silent_voters)
    # Without a majority of the voters, the side with the endpoint is the one that goes on.
    has_endpoint = any(status.listens for status in (*members, *newcomers))
    may_train = silent_hosts >= options.fewest and (
        silent_voters >= run.majority or not has_endpoint
    )
    # Without node ranks, only their number shows that a scheduler has replaced the silent hosts.
    is_refilled = options.node_rank is None and has_endpoint and count >= run.size
    if may_train and not is_refilled:
        return f"an answer from {hosts}, where this run may still be going on"
    if was_cut_off and not any(newcomer.lost_job != run.job_key for newcomer in newcomers):
        return "a lost host to return, or to be started again"
    may_recover = survivors.present_voters + silent_voters >= run.majority
    if lost_s < (options.node_timeout_s if may_recover else expiry_s):
        return f"an answer from {hosts}"
    return ""


def silence(hosts: Sequence[str], *, may_restart: bool = True) -> str:
    """Describe the wait of a run that cannot do without these silent hosts."""
    return f"an answer from {named(hosts)}" + ", or for a replacement" * may_restart


def shortage(hosts: int, options: Options) -> str:
    """Describe the wait of a run that has only this many hosts left."""
    return f"another host: {hosts} of the {options.fewest} needed are left, and there is no spare"


def revived(survivors: Survivors, heir: Status, cluster_id: str) -> Run:
    """Return the run in a new cluster, whose only voter is the heir."""
    run = survivors.run
    assert heir.generation is not None
    silent = [
        peer for peer in (*survivors.unheard, *run.abandoned) if peer.name not in survivors.gone
    ]
    return replace(
        run,
        cluster_id=cluster_id,
        revival=Revival(
            number=run.revivals + 1, predecessor=run.cluster_id, generation=heir.generation
        ),
        founders=(heir.peer,),
        voters=(heir.peer,),
        voter_count=1,
        abandoned=tuple(silent[:MAX_ABANDONED]),
        size=len(survivors.members),
    )


def may_follow(member: Status, run: Run) -> bool:
    """Return whether a member can move into the cluster of ``run`` with its node and its workers.

    Workers that have seen a later generation would mistake the new cluster's generations for their own.
    """
    return (
        member.run is not None
        and run.revival is not None
        and run.revival.predecessor == member.run.cluster_id
        and (member.generation or 0) <= run.revival.generation
    )
