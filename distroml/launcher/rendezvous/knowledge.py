"""The rendezvous state machine of one launcher, updated by each status exchange. It does no I/O."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, Final

from msgspec.structs import replace

from distroml.launcher.rendezvous.gathering import Gathering
from distroml.launcher.rendezvous.messages import Doubt, End, Peer, Run, Status
from distroml.launcher.rendezvous.options import RUN_ID, Options, difference
from distroml.node.config.own_entry import is_wildcard
from distroml.security.trust import is_loopback

FORGET_S: Final = 600.0


class RendezvousState:
    """One launcher's view of the rendezvous.

    Args:
        former: an earlier run at this endpoint, which may still be active.
    """

    def __init__(self, options: Options, status: Status, former: Run | None) -> None:
        self.options = options
        self.status = status
        self.gathering: Gathering | None = None
        """The waiting launchers if this launcher listens at the endpoint, otherwise ``None``."""
        self.waits_for = f"the rendezvous at {options.endpoint}"
        self.error = ""
        """The reason this launcher cannot join, or an empty string."""
        self._former = former
        self._peers: dict[str, tuple[Peer, float]] = {}
        self._gone: set[str] = set()
        """The voters known to have left the current run or, if there is none yet, the former run."""
        self._uninformed: dict[str, float] = {}
        """The time of last contact with each member that does not know that the run has finished."""
        self._renew_doubt()

    @property
    def contacts(self) -> list[Peer]:
        """The other voters of the current or former run, which this launcher polls."""
        run = self.status.run or self._former
        return [peer for peer in run.voters if peer.name != self.status.peer.name] if run else []

    @property
    def gone(self) -> list[str]:
        """The host names of the other voters that are known to have left the run."""
        return [peer.host for peer in self.contacts if peer.name in self._gone]

    @property
    def votes(self) -> bool:
        run = self.status.run
        return run is not None and any(voter.name == self.status.peer.name for voter in run.voters)

    @property
    def is_majority_gone(self) -> bool:
        """Whether so many voters have left for good that the run can never have a quorum again."""
        run = self.status.run
        return run is not None and run.voter_count - len(self.gone) < run.majority

    def uninformed(self, now_s: float) -> list[str]:
        """Return the names of the live members that do not yet know that the run has finished."""
        timeout_s = max(self.options.node_timeout_s, self.options.expiry_s)
        return sorted(name for name, at in self._uninformed.items() if now_s - at < timeout_s)

    def peer(self, name: str) -> Peer:
        return self._peers[name][0]

    def reached_at(self, address: str) -> None:
        """Adopt a connection's local address as this host's address, unless it has one or this is loopback.

        The host name is not used, since it may be unknown elsewhere or resolve to 127.0.1.1.
        """
        if not self.status.peer.address and not is_loopback(address):
            self._update(peer=replace(self.status.peer, address=address))

    def answer(self, caller: Status, now_s: float) -> Status:
        """Process the status of a calling launcher, and return the reply."""
        self._hear(caller, now_s)
        if self.gathering is None or self.status.run or caller.terms != self.status.terms:
            return self.status
        refusal = self.gathering.record_call(caller, now_s)
        return replace(self.status, waits_for=self.waits_for, refusal=refusal)

    def endpoint_replied(self, reply: Status, now_s: float) -> None:
        endpoint = self.options.endpoint
        self._hear(reply, now_s)
        if reply.end:
            self.waits_for = f"the previous run at {endpoint} to end"
        elif differs := difference(self.status.terms, reply.terms):
            self.error = f"This host does not fit the rendezvous at {endpoint}: {differs}."
        else:
            self.error = self.error or reply.refusal
            self.waits_for = reply.waits_for or f"the run at {endpoint} to have a quorum"

    def peer_replied(self, peer: Peer, reply: Status | None, now_s: float) -> None:
        """Process the result of calling a peer. ``reply`` is ``None`` if the connection was refused."""
        if reply is not None:
            self._hear(reply, now_s)
        if reply is None or reply.peer.name != peer.name or reply.end:
            self._gone.add(peer.name)
            self._uninformed.pop(peer.name, None)
        else:
            self._gone.discard(peer.name)
        self._renew_doubt()

    def try_to_found(self, cluster_id: str, now_s: float) -> None:
        """Create the run if this launcher listens at the endpoint and nothing remains to wait for."""
        if self.gathering is None or self.status.run or self.status.end or self.error:
            return
        self.gathering.record_call(self.status, now_s)
        self.waits_for = self.gathering.waits_for(now_s)
        if not self.waits_for:
            host = self.options.endpoint.host
            host = "127.0.0.1" if host == "localhost" or is_wildcard(host) else host
            self._join(
                self.gathering.create_run(cluster_id, self.status.peer.address or host), host
            )
            # The others have to join before there can be a leader.
            self._update(has_quorum=True)

    def observe(self, voters: Collection[str] | None, now_s: float) -> None:
        """Update the run's voters and quorum from the local node. ``voters`` is ``None`` if it has no leader."""
        if (run := self.status.run) and voters:
            known = {peer.name: peer for peer in (*run.voters, self.status.peer)}
            known |= {name: self.peer(name) for name in voters if name in self._peers}
            listed = tuple(known[name] for name in sorted(voters) if name in known)
            self._update(run=replace(run, voters=listed, voter_count=len(voters)))
        self._update(has_quorum=voters is not None and not self.is_majority_gone)
        for name in [name for name, (_, at) in self._peers.items() if now_s - at > FORGET_S]:
            del self._peers[name]
            self._uninformed.pop(name, None)

    def end(self, end: End) -> None:
        self._update(end=self.status.end or end)

    def _hear(self, other: Status, now_s: float) -> None:
        """Update this state from another launcher's status, unless its ``--rdzv-id`` differs."""
        own = self.status
        if other.terms.get(RUN_ID) != own.terms[RUN_ID]:
            return
        if own.run is None:
            self._hear_as_outsider(other)
        elif _same(own.run, other.run):
            self._hear_member(other, now_s)
        elif other.run is None and own.has_quorum and not own.end and other.terms == own.terms:
            # The other launcher will join when it receives this launcher's status.
            peer = replace(other.peer, address=other.peer.address or own.peer.address)
            self._hear_member(replace(other, peer=peer), now_s)

    def _hear_as_outsider(self, other: Status) -> None:
        if other.end:
            # A freshly started launcher ignores the finished run, which belongs to an earlier command.
            if self.status.has_lost_run and _same(self._former, other.run):
                self.end(other.end)
        elif other.run and other.run.voters and other.has_quorum:
            if differs := difference(self.status.terms, other.terms):
                self.error = f"This host does not fit the run on {other.peer.host}: {differs}."
            else:
                self._join(other.run, other.peer.address)

    def _hear_member(self, other: Status, now_s: float) -> None:
        for peer in (*(other.run.voters if other.run else ()), other.peer):
            self._peers[peer.name] = peer, now_s
        if other.end:
            self.end(other.end)
            self._uninformed.pop(other.peer.name, None)
        else:
            self._uninformed[other.peer.name] = now_s

    def _join(self, run: Run, neighbour: str) -> None:
        """Join ``run``. A launcher that has communicated only over loopback adopts the address ``neighbour``."""
        peer = replace(self.status.peer, address=self.status.peer.address or neighbour)
        peer = next((founder for founder in run.founders if founder.name == peer.name), peer)
        self._update(run=run, peer=peer, doubt=None)

    def _renew_doubt(self) -> None:
        """Record in the status which voters of the former run may still be alive, until a run is joined."""
        if self._former and not self.status.run:
            hosts = tuple(peer.host for peer in self.contacts if peer.name not in self._gone)
            self._update(doubt=Doubt(hosts, self._former.majority))

    def _update(self, **changes: Any) -> None:
        self.status = replace(self.status, **changes)


def _same(run: Run | None, other: Run | None) -> bool:
    return run is not None and other is not None and run.cluster_id == other.cluster_id
