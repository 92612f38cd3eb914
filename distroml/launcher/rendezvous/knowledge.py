"""The rendezvous state machine of one launcher, updated by each status exchange. It does no I/O."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Sequence, Set
from itertools import chain, islice
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from distroml.launcher.console import FAILED_EXIT
from distroml.launcher.rendezvous.gathering import QUIET_S, Gathering, another_job
from distroml.launcher.rendezvous.messages import Doubt, End, Peer, Run, Status
from distroml.launcher.rendezvous.options import RUN_ID, Options, difference
from distroml.launcher.rendezvous.quorum import revival
from distroml.launcher.rendezvous.quorum.census import Census
from distroml.launcher.rendezvous.quorum.departures import Departures
from distroml.launcher.rendezvous.quorum.search import Search
from distroml.launcher.rendezvous.roster import Heard, Roster
from distroml.launcher.rendezvous.transport.pace import Pace
from distroml.launcher.rendezvous.uniqueness import (
    Claim,
    are_apart,
    claim_of,
    differing_word,
    misfit,
    must_yield,
)
from distroml.model.nodes.names import host_of
from distroml.node.config.own_entry import is_wildcard
from distroml.security.trust import is_loopback
from distroml.spec import FEW_HOSTS, MAX_HOSTS

TIDY_S: Final = 1.0
MAX_RUMORED: Final = 4
"""How many heirs that only other launchers have named are called at a time."""


class Quorum(NamedTuple):
    """The hosts of a cluster, as seen by a node that has a leader."""

    hosts: Set[str]
    """The nodes that are alive, vote or still have ranks."""
    census: Census


class RendezvousState:
    """One launcher's view of the rendezvous.

    Args:
        former: an earlier run at this endpoint, which may still be active.
        hints: further launchers that may belong to such a run. Their silence holds nothing up.
    """

    def __init__(
        self, options: Options, status: Status, former: Run | None, hints: Sequence[Peer] = ()
    ) -> None:
        self.options = options
        self.status = replace(status, crowd=options.fewest)
        self.waits_for = f"the rendezvous at {options.endpoint}"
        """What this launcher needs in order to join a run or, as a member, to have a quorum again."""
        self.error = ""
        """The reason this launcher cannot join or stay, or an empty string."""
        self.is_endpoint_taken = False
        """Whether the error is that the endpoint belongs to another job or program."""
        self._former, self._hints = former, hints
        self.awaited: Sequence[Peer] = ()
        """Silent members that this launcher calls, to learn whether they have exited."""
        self._roster, self._departures = Roster(), Departures()
        self._census = Census(())
        self._search: Search | None = None
        self._opened_s, self._tidied_s, self._told_crowd = math.inf, -math.inf, 0
        self._uninformed: dict[str, float] = {}
        """The time of last contact with each launcher that does not know that the run has finished."""
        self._quorum_s = self._short_since_s = self._chosen_s = math.inf
        self._was_cut_off = False
        self._renew_doubt()

    @property
    def pace(self) -> Pace:
        return Pace(self.status.crowd)

    @property
    def peer_pause_s(self) -> float:
        """The interval between two calls to a peer. Without a quorum, the lease depends on fresh answers."""
        usual_s = 2 * self.pace.pause_s
        if self.status.has_quorum or not self.status.run:
            return usual_s
        return min(usual_s, max(self.options.lease_s / 2, 2 * Pace().pause_s))

    @property
    def news(self) -> object:
        """The parts of the status whose change other launchers hear of at once, and not at the next call."""
        own = self.status
        return own.end, own.is_leaving, own.has_quorum, own.heir, own.run and own.run.cluster_id

    @property
    def is_settled(self) -> bool:
        """Whether this is an ordinary member of a large run that has a quorum, and so has nothing to decide."""
        own = self.status
        is_busy = own.votes or own.listens or own.is_leaving or own.end or own.heir or self.error
        return own.has_quorum and own.crowd > FEW_HOSTS and not is_busy

    def contacts(self, now_s: float) -> list[Peer]:
        """Return the launchers that this one has to call, apart from the endpoint."""
        own = self.status
        run = own.run or self._former
        peers = list(run.voters if run else ())
        if own.run is None:
            peers += self._hints
        if run and own.votes:
            peers += [peer for peer in run.abandoned if not self.has_left(peer.name)]
        if not own.has_quorum:
            peers += [*self._heirs(now_s), *self._searched(now_s)]
        peers += [peer for peer in self.awaited if not self.has_left(peer.name)]
        if own.end:
            peers += filter(None, map(self._roster.peer, self.uninformed(now_s)))
        others = {peer.name: peer for peer in peers if peer.name != own.peer.name}
        return list(others.values())

    @property
    def calls_endpoint(self) -> bool:
        """Whether this launcher has to call the endpoint.

        Voters do, so that a restarted endpoint learns of the run. So does the launcher that listens there, since the
        endpoint's name may have been given to another host.
        """
        status = self.status
        if status.listens:  # a call to itself must not choose its address
            return bool(status.peer.address) and not status.end
        return status.votes or bool(status.end) or not status.has_quorum

    @property
    def gone(self) -> list[str]:
        """The host names of the voters that are known to have left the run."""
        voters = self.status.run.voters if self.status.run else ()
        return [voter.host for voter in voters if self.has_left(voter.name)]

    @property
    def is_majority_gone(self) -> bool:
        """Whether so many voters have left for good that the cluster can never have a quorum again."""
        run = self.status.run
        return run is not None and run.voter_count - len(self.gone) < run.majority

    def others_have_quorum(self, now_s: float) -> bool:
        """Return whether another member's node has a leader."""
        return any(other.has_quorum for other in self._other_members(now_s))

    def may_be_replaced(self, now_s: float) -> bool:
        """Return whether other hosts could be training without this one, so that its ranks must not run."""
        run = self.status.run
        if run is None or run.size - 1 - len(self.gone) < self.options.fewest:
            return False
        return self._is_cut_off(now_s) or (self._was_cut_off and self._may_be_behind(now_s))

    def uninformed(self, now_s: float) -> list[str]:
        """Return the names of the live launchers that do not yet know that the run has finished."""
        timeout_s = max(self.options.node_timeout_s, self.pace.expiry_s)
        return sorted(name for name, at in self._uninformed.items() if now_s - at < timeout_s)

    def is_leaving(self, name: str) -> bool:
        status = self._roster.status_of(name)
        return status is not None and status.is_leaving

    def hears_lost_job(self, now_s: float) -> bool:
        """Return whether a member of the job that this launcher has lost is present."""
        runs = (heard.status.run for heard in self._present(now_s))
        return any(run and run.job_key == self.status.lost_job for run in runs)

    def has_left(self, name: str) -> bool:
        return name in self._departures.gone

    def host_of(self, name: str) -> str:
        status = self._roster.status_of(name)
        return status.peer.host if status else host_of(name, "")

    def listen(self, now_s: float) -> None:
        """Record that this launcher listens at the endpoint."""
        self._opened_s = now_s
        self.update(listens=True)

    def reached_at(self, address: str) -> None:
        """Adopt a connection's local address as this host's address, unless it has one or this is loopback.

        The host name is not used, since it may be unknown elsewhere or resolve to 127.0.1.1.
        """
        if not self.status.peer.address and not is_loopback(address):
            self.update(peer=replace(self.status.peer, address=address))

    def answer(self, caller: Status, now_s: float) -> Status:
        """Process the status of a calling launcher, and return the reply."""
        heard, own = self._hear(caller, now_s), self.status
        if caller.end:
            self._uninformed.pop(caller.peer.name, None)
        if heard is None or own.end or caller.end or caller.terms != own.terms:
            return own
        if caller.is_leaving and not caller.run:
            if own.run:
                self._uninformed[caller.peer.name] = now_s
            return own
        if caller.run:
            claim = self._claim_of(heard, now_s) if caller.is_in(own.run) else Claim()
            return replace(own, refusal=claim.refusal)
        if own.run and (why := misfit(caller, own)):
            return replace(own, waits_for=another_job(own, why))
        if not own.run and are_apart(caller, own):
            return replace(own, waits_for=f"the job with another command on {own.peer.host} to end")
        claim = self._claim_of(heard, now_s)
        is_founder = own.run is not None and _among(caller.peer, own.run.founders)
        if own.has_quorum and not is_founder and self._is_full_without(caller.peer):
            claim = Claim(refusal=f"The run already has {MAX_HOSTS:,} hosts, which is the limit, including spares.")  # fmt: skip
        if claim.refusal:
            self._roster.note_absent(caller.peer.name)
        if own.has_quorum and (is_founder or not any(claim)):
            self._uninformed[caller.peer.name] = now_s
            return replace(own, admits=True)
        return replace(own, refusal=claim.refusal, waits_for=claim.waits_for or self.waits_for)

    def endpoint_replied(self, reply: Status, now_s: float) -> None:
        endpoint = self.options.endpoint
        self._hear_reply(reply, now_s)
        if self.status.run or self.status.listens:
            return
        if reply.end:
            self.waits_for = f"the previous run at {endpoint} to end"
        elif differs := difference(self.status.terms, reply.terms):
            self.error = f"This host does not fit the rendezvous at {endpoint}: {differs}."
            self.is_endpoint_taken = reply.terms.get(RUN_ID) != self.status.terms[RUN_ID]
        else:
            self.waits_for = reply.waits_for or f"the run at {endpoint} to have a quorum"

    def endpoint_failed(self, why: str, now_s: float, *, is_taken: bool = False) -> None:
        """Record why the endpoint cannot be reached. ``is_taken`` means that another local program has its port."""
        endpoint = self.options.endpoint
        own = self.status
        if own.run or own.listens or any(heard.status.run for heard in self._present(now_s)):
            return  # there is a better reason to wait
        self.waits_for = f"the rendezvous at {endpoint} ({why})"
        if is_taken and self.options.most == 1:
            self.error, self.is_endpoint_taken = f"Another program listens at {endpoint}.", True

    def peer_replied(self, peer: Peer, reply: Status | None, now_s: float) -> None:
        """Process the result of calling a peer. ``reply`` is ``None`` if its process has certainly exited."""
        self._was_cut_off |= self._is_cut_off(now_s)
        if reply is not None:
            self._hear_reply(reply, now_s)
        if reply is None or reply.peer.name != peer.name or reply.end:
            self._note_left(peer.name)
        self._renew_doubt()

    def _note_left(self, name: str) -> None:
        """Record that a launcher has certainly exited, or knows that its run has ended."""
        self._roster.note_absent(name)
        self._departures.note_gone(name)
        self._uninformed.pop(name, None)

    def caller_hung_up(self, caller: Status, now_s: float) -> None:
        """Record that the connection of a caller was closed without a goodbye, as only its exit does."""
        if caller.is_in(self.status.run):
            self._was_cut_off |= self._is_cut_off(now_s)
            self._note_left(caller.peer.name)

    def peer_was_silent(self, peer: Peer) -> None:
        self._departures.note_silent(peer.name)

    def advance(self, cluster_id: str, now_s: float, wall_s: float) -> None:
        """Create or revive a run as the cluster ``cluster_id``, if that is up to this launcher and nothing is missing."""
        own = self.status
        if own.end or self.error or (own.is_leaving and own.run):
            return
        self._was_cut_off |= self._is_cut_off(now_s)
        self._tidy(now_s)
        self._roster.record(own, own.crowd, now_s)
        if own.run is None:
            self.update(heir=revival.heir_among(heard.status for heard in self._present(now_s)))
            if own.listens and not own.is_leaving:
                self._try_to_found(cluster_id, now_s, wall_s)
        elif own.has_quorum:
            self.update(heir=None)
            self._chosen_s, self._search = math.inf, None
        else:
            self._try_to_revive(cluster_id, now_s)

    def observe(self, voters: Collection[str], quorum: Quorum | None, now_s: float) -> None:
        """Update the run from the local node's view of the cluster.

        Args:
            voters: the voters in the node's log; empty if the node has not responded.
            quorum: ``None`` if the node has no leader.
        """
        own, run = self.status, self.status.run
        assert run is not None
        self._was_cut_off |= self._is_cut_off(now_s)
        if voters:
            known = {peer.name: peer for peer in (*run.voters, own.peer)}
            listed = (known.get(name) or self._roster.peer(name) for name in sorted(voters))
            run = replace(run, voters=tuple(filter(None, listed)), voter_count=len(voters))
        if quorum is not None:
            run = replace(run, size=len(quorum.hosts))
            self._census = quorum.census
            self._departures.count_among(quorum.hosts)
        self.update(run=replace(run, endpoint=own.peer.name if own.listens else run.endpoint))
        self.update(has_quorum=quorum is not None and not self.is_majority_gone)
        if quorum is not None and self.status.has_quorum:
            self._quorum_s = now_s
            self._was_cut_off = self._was_cut_off and self._may_be_behind(now_s)
            self._note_shortage(len(quorum.census.alive) < self.options.fewest, now_s)

    def end(self, end: End) -> None:
        self.update(end=self.status.end or end)

    def update(self, **changes: Any) -> None:
        self.status = replace(self.status, **changes)

    def _tidy(self, now_s: float) -> None:
        """Forget what is outdated, and adapt the pace to the number of launchers."""
        if now_s < self._tidied_s + TIDY_S:
            return
        self._tidied_s, run = now_s, self.status.run
        self._roster.forget_old(now_s)
        self._uninformed = {name: self._uninformed[name] for name in self.uninformed(now_s)}
        self._departures.forget_all_but({peer.name for peer in self._known_voters()})
        present = sum(1 for _ in self._roster.present(now_s))
        self.update(crowd=max(self.options.fewest, present, run.size if run else self._told_crowd))

    def _present(self, now_s: float) -> Iterator[Heard]:
        """Yield the other launchers that are present."""
        name = self.status.peer.name
        return (heard for heard in self._roster.present(now_s) if heard.status.peer.name != name)

    def _other_members(self, now_s: float) -> Iterator[Status]:
        statuses = (heard.status for heard in self._present(now_s))
        return (status for status in statuses if status.is_in(self.status.run))

    def _is_accounted_for(self, name: str, now_s: float) -> bool:
        return self._roster.has_present(name, now_s) or self.has_left(name)

    def _is_full_without(self, peer: Peer) -> bool:
        """Return whether as many launchers as a run can have rely on this one. Node ranks have their own limit."""
        others = len(self._uninformed) - (peer.name in self._uninformed)
        return peer.node_rank is None and others + 1 >= MAX_HOSTS

    def _heirs(self, now_s: float) -> list[Peer]:
        """Return the heir that this launcher knows, and a few that others name and that may be better."""
        named = filter(None, (heard.status.heir for heard in self._present(now_s)))
        rumored = {heir: None for heir in named if not self._is_accounted_for(heir.name, now_s)}
        return [*filter(None, [self.status.heir]), *islice(rumored, MAX_RUMORED)]

    def _searched(self, now_s: float) -> list[Peer]:
        """Return the members to try now, if the voters cannot bring the survivors together."""
        own = self.status
        is_lasting = self.is_majority_gone or now_s - self._quorum_s >= self.options.lease_s
        if not (own.run and is_lasting) or own.end or own.is_leaving:
            return []
        if own.heir not in (None, own.peer) or self.others_have_quorum(now_s):
            return []
        self._search = self._search or Search(self._census.peers)
        return self._search.due(lambda name: self._is_accounted_for(name, now_s), now_s)

    def _known_voters(self) -> tuple[Peer, ...]:
        run = self.status.run or self._former
        return (*run.voters, *run.abandoned) if run else ()

    def _is_candidate(self, other: Status) -> bool:
        """Return whether a launcher belongs to this one's run, or could join it."""
        own = self.status
        is_stranger = misfit if own.run else are_apart
        return other.is_in(own.run) or not (other.run or is_stranger(other, own))

    def _claim_of(self, caller: Heard, now_s: float) -> Claim:
        own, node_rank = self.status, caller.status.peer.node_rank
        if node_rank is None:
            return Claim()
        rivals = [
            heard
            for heard in self._roster.with_node_rank(node_rank, now_s)
            if heard.status.peer.name != own.peer.name and self._is_candidate(heard.status)
        ]
        return claim_of(caller, [Heard(own, now_s, now_s), *rivals], self.options.most)

    def _survivors(self, now_s: float) -> revival.Survivors:
        own = self.status
        assert own.run is not None
        others = [heard for heard in self._present(now_s) if self._is_candidate(heard.status)]
        return revival.Survivors(
            run=own.run,
            members=[own, *(heard.status for heard in others if heard.status.run)],
            newcomers=[
                heard.status
                for heard in others
                if not heard.status.run and not any(self._claim_of(heard, now_s))
            ],
            gone=self._departures.gone,
            gone_learners=len(self._departures.prompt - {voter.name for voter in own.run.voters}),
        )

    def _is_cut_off(self, now_s: float) -> bool:
        """Return whether the lease has expired, so that a leader elsewhere may soon give this host up."""
        if not self.status.run or now_s - self._quorum_s < self.options.lease_s:
            return False
        return self._others_may_lead(now_s) or self.others_have_quorum(now_s)

    def _others_may_lead(self, now_s: float) -> bool:
        """Return whether the voters that have not answered within the lease could have a quorum by themselves."""
        own, fresh_s = self.status, max(self.options.lease_s, Pace().expiry_s)
        assert own.run is not None
        voters = filter(None, (self._roster.get(voter.name) for voter in own.run.voters))
        members = [
            heard.status
            for heard in voters
            if heard.is_present(now_s) and now_s - heard.last_s < fresh_s
            if heard.status.is_in(own.run)
        ]
        gone = self._departures.gone
        return revival.Survivors(run=own.run, members=[own, *members], gone=gone).others_may_lead

    def _may_be_behind(self, now_s: float) -> bool:
        """Return whether the job may have a newer generation, as when this host wakes from a pause with an old leader."""
        newest = max((member.generation or 0 for member in self._other_members(now_s)), default=0)
        return self._others_may_lead(now_s) or newest > (self.status.generation or 0)

    def _note_shortage(self, lacks_hosts: bool, now_s: float) -> None:
        is_short = lacks_hosts and self.status.generation is not None
        self._short_since_s = min(self._short_since_s, now_s) if is_short else math.inf
        self.update(is_short=is_short)

    def _try_to_found(self, cluster_id: str, now_s: float, wall_s: float) -> None:
        gathering = Gathering(self.status, [*self._roster.present(now_s)], self.options)
        self.waits_for = gathering.waits_for(self._opened_s, now_s)
        if not self.waits_for:
            host = self.options.endpoint.host
            host = "127.0.0.1" if host == "localhost" or is_wildcard(host) else host
            run = gathering.create_run(cluster_id, self.status.peer.address or host, wall_s)
            self._join(run, host, now_s)
            self.update(has_quorum=True)  # the others have to join before there can be a leader

    def _try_to_revive(self, cluster_id: str, now_s: float) -> None:
        survivors, lost_s = self._survivors(now_s), now_s - self._quorum_s
        self._note_shortage(self.is_majority_gone or lost_s >= self.options.lease_s, now_s)
        heir = revival.heir_among(survivors.members)
        self.update(heir=heir)
        waits_for = revival.revival_waits_for(
            survivors,
            self.options,
            lost_s=lost_s,
            expiry_s=self.pace.expiry_s,
            was_cut_off=self._was_cut_off,
        )
        is_chosen = (
            heir == self.status.peer and not waits_for and survivors.agree_on(self.status.peer)
        )
        self._chosen_s = min(self._chosen_s, now_s) if is_chosen else math.inf
        # Survivors that know no living voter first have to find each other, which takes a few calls.
        settling_s = QUIET_S + self.peer_pause_s if survivors.run.size > 2 else 0.0
        if now_s - self._chosen_s >= settling_s:
            self._join(revival.revived(survivors, self.status, cluster_id), "", now_s)
        self.waits_for = waits_for or "the run to be revived"

    def _hear_reply(self, reply: Status, now_s: float) -> None:
        if self._hear(reply, now_s) is None:
            return
        self.error = self.error or reply.refusal
        if reply.run or reply.listens:
            self._told_crowd = reply.crowd
        if self.status.run is None and reply.run is not None:
            self.waits_for = reply.waits_for or self.waits_for
            if reply.admits:
                self._join(reply.run, reply.peer.address, now_s)

    def _hear(self, other: Status, now_s: float) -> Heard | None:
        """Update this state from another launcher's status. Return ``None`` if it is of no concern."""
        own = self.status
        if other.terms.get(RUN_ID) != own.terms[RUN_ID] or other.peer.name == own.peer.name:
            return None
        before = self._roster.status_of(other.peer.name)
        if other.votes or (before and before.has_quorum):  # their news may end a cut
            self._was_cut_off = self._was_cut_off or self._is_cut_off(now_s)
        heard = self._roster.record(other, own.crowd, now_s)
        if not other.end:
            self._departures.note_heard(other.peer.name)
        if own.run is None and other.run is None:
            self._hear_companion(other, before, now_s)
        elif own.run is None:
            self._hear_of_run(other)
        elif other.run is None:
            self._hear_newcomer(heard, now_s)
        elif other.is_in(own.run):
            self._hear_member(other, now_s)
        elif not other.end:
            self._hear_other_run(other, now_s)
        return heard

    def _hear_companion(self, other: Status, before: Status | None, now_s: float) -> None:
        """Hear a launcher that waits for a run, as this one does. Only Ctrl-C ends a run at this stage."""
        if not other.end:
            self._uninformed[other.peer.name] = now_s
            return
        self._uninformed.pop(other.peer.name, None)
        if other.end.is_interrupt and before and not before.end:
            self.end(other.end)

    def _hear_of_run(self, member: Status) -> None:
        own, run = self.status, member.run
        assert run is not None
        self._uninformed.pop(member.peer.name, None)
        if differing_word(own.command, run.command):
            self.update(other_command=run.command)
        if own.is_leaving and not (own.lost_job or member.end or misfit(own, member)):
            self.update(lost_job=run.job_key)
        if member.end:
            # A freshly started launcher ignores the finished run, which belongs to an earlier command.
            if own.lost_job == run.job_key and not member.end.successor:
                self.end(member.end)
        elif member.has_quorum and (differs := difference(own.terms, member.terms)):
            self.error = f"This host does not fit the run on {member.peer.host}: {differs}."
        elif run.voters and (member.has_quorum or not member.is_in(self._former)):
            self._former = run
            self._renew_doubt()

    def _hear_newcomer(self, newcomer: Heard, now_s: float) -> None:
        """End a run that waits for a lost host, if its remaining hosts are being started with another command."""
        own, peer = self.status, newcomer.status.peer
        if (
            newcomer.status.end
            or newcomer.first_s < self._short_since_s - self.options.node_timeout_s
        ):
            return
        places = (member.peer.place for member in chain([own], self._other_members(now_s)))
        if (why := misfit(newcomer.status, own)) and peer.place in places:
            reason = f"the job was started again on {peer.host} with another command: {why}"
            self.end(End(FAILED_EXIT, reason))

    def _hear_member(self, other: Status, now_s: float) -> None:
        assert self.status.run is not None
        if other.listens and self.status.run.endpoint != other.peer.name:
            self.update(run=replace(self.status.run, endpoint=other.peer.name))
        if other.end:
            self.end(other.end)
            self._uninformed.pop(other.peer.name, None)
        else:
            self._uninformed[other.peer.name] = now_s

    def _hear_other_run(self, other: Status, now_s: float) -> None:
        own, run = self.status, other.run
        assert run is not None
        if own.end or not must_yield(own, other):
            return
        if revival.may_follow(own, run):
            if run.voters:
                self._join(run, "", now_s)
        elif why := misfit(own, other):
            reason = (
                f"the run on {other.peer.host} has the same --rdzv-id but another command: {why}"
            )
            self.end(End(FAILED_EXIT, reason))
        else:
            self.end(End(FAILED_EXIT, f"This job also runs on {other.peer.host}.", successor=run))

    def _join(self, run: Run, neighbour: str, now_s: float) -> None:
        """Join ``run``. A launcher that has communicated only over loopback adopts the address ``neighbour``."""
        peer = replace(self.status.peer, address=self.status.peer.address or neighbour)
        peer = next((founder for founder in run.founders if founder.name == peer.name), peer)
        self.update(run=run, peer=peer, doubt=None, heir=None, has_quorum=False)
        self._quorum_s, self._chosen_s, self._was_cut_off = now_s, math.inf, False
        self._uninformed.clear()
        self._departures.is_counted, self._search, self.awaited = False, None, ()

    def _renew_doubt(self) -> None:
        """Record in the status which voters of the former run may still be alive, until a run is joined."""
        if self._former and not self.status.run:
            voters = tuple(peer for peer in self._former.voters if not self.has_left(peer.name))
            self.update(doubt=Doubt(voters, self._former.majority))


def _among(peer: Peer, peers: Collection[Peer]) -> bool:
    return any(other.name == peer.name for other in peers)
