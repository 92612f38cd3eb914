"""Membership changes: how nodes track the voters in their log, and how the leader changes them.

Replaces the library's dynamic membership (hazard S13). The rules are those of the Raft dissertation, chapter 4, and:

- A learner is proven before it is promoted. It may be a former voter that lost its directory, and in a cluster that grows
  from one voter nothing could be committed afterwards without it.
- A leader never removes itself; it hands leadership over first.
- Nodes without a vote get no entries while a change is not committed. A voter that knew of its removal too early would
  neither campaign nor vote for the shorter logs of the voters that still need its vote.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from distroml.consensus.raft.library.adapter import Peer
from distroml.consensus.raft.library.fields import LEADER
from distroml.consensus.raft.library.leader import Progress, Replication
from distroml.consensus.raft.membership import (
    FOUNDERS,
    MEMBERS,
    Membership,
    Voter,
    change_refusal,
    membership_entry,
    membership_in,
)
from distroml.consensus.raft.messages import ChangeRefused, ChangeRequest
from distroml.consensus.raft.types import Diverged


class Reconfiguration(Replication):
    """The logic of membership changes; a mixin of `hardening.HardenedRaft`."""

    claim_to_vote: set[str]
    """The peers that are voters according to their own logs, whatever the local log says."""
    describe: Callable[[str], Voter]

    def membership_at(self, index: int) -> Membership:
        for command, at, _ in reversed(self.log.special):
            if at <= index and command[:1] == MEMBERS:
                return membership_in(command)
        return FOUNDERS if self.snapshot is None else self.snapshot.membership

    def follow_log(self) -> None:
        membership = self.membership_at(self.log.last_index)
        if membership == self.membership:
            return
        self.membership = membership
        self.voters = voters = membership.names or self.given_voters
        self.learner = self.name not in voters
        for name in voters:
            if name not in self.nodes:
                self.add_node(name)
        self.others = [self.nodes[name] for name in sorted(voters) if name != self.name]
        self.peers.clear()
        self.peers.update(self.others)
        self.learners = {}
        for name, node in list(self.nodes.items()):
            if name in voters or name == self.name:
                continue
            if node in self.connected:
                self.learners[name] = node
            else:
                self.forget_node(name)

    def add_node(self, name: str) -> Any:
        node = self.nodes[name] = Peer(name)
        self.progress[node] = Progress()
        self.next_index[node], self.match_index[node] = self.log.last_index + 1, 0
        return node

    def forget_node(self, name: str) -> None:
        node = self.nodes.pop(name)
        self.learners.pop(name, None)
        self.connected.discard(node)
        for table in (self.progress, self.next_index, self.match_index, self.last_response_at):
            table.pop(node, None)

    def may_lead(self, peer: str) -> bool:
        """Return whether this node accepts voter messages from `peer` (hazards S8, X2)."""
        return peer in self.voters or peer in self.given_voters or peer in self.claim_to_vote

    def hear(self, peer: str, membership: Membership) -> None:
        """Process the membership that a peer reports. Raises Diverged if the local log is obsolete."""
        if membership.timeline != self.membership.timeline and not self.log.blank:
            # A backup may have been restored next to this cluster as a drill, so not every node of a later cluster
            # timeline may stop this node.
            is_meant = membership.revived or self.may_lead(peer)
            if membership.timeline > self.membership.timeline and is_meant:
                raise Diverged(
                    f"Node {peer} shows that the cluster was revived or restored without this node. Its log belongs to "
                    "the cluster as it was before, and must not be used any more."
                )
            return
        if peer in membership.names:
            self.claim_to_vote.add(peer)
        else:
            self.claim_to_vote.discard(peer)
        if membership.is_newer_than(self.newest_heard):
            self.newest_heard = membership
        # A sole voter creates the next membership itself, so it cannot have missed one.
        if self.voters == (self.name,) and self.log.proven and self.is_outdated():
            raise Diverged(
                f"This node considers itself the only voter, but node {peer} shows that the voters have become "
                f"{', '.join(membership.names)}: this node's directory was lost or rolled back."
            )

    def change_voters(
        self, request: ChangeRequest, hand_over: Callable[[], object]
    ) -> ChangeRefused | None:
        """Advance a voter change on the leader, and return a refusal if it cannot proceed.

        The requester repeats the request until the change is committed.
        """
        name, votes = request.name, request.votes
        is_done = (name in self.voters) == votes
        if self.role != LEADER or is_done or request.after != self.membership.index:
            return None
        if self.commit_index < max(self.noop_index or 0, self.membership.index):
            # Wait for this leader's first entry too: an earlier leader may have started a change that it never saw.
            return ChangeRefused(request, "The leader waits for a majority of the voters.", True)
        node = self.learners.get(name)
        if votes and node is None:
            return ChangeRefused(request, f"Node '{name}' has no link with the leader.", True)
        if votes and not self._has_caught_up(node):
            self.progress[node].wants_vote = True
            return ChangeRefused(request, f"Node '{name}' is still catching up.", True)
        working = {
            self.name,
            *(follower.id for follower in self.followers_in_order() if self._works(follower)),
        }
        if reason := change_refusal(self.voters, working, name, votes):
            return ChangeRefused(request, reason, False)
        if name == self.name:
            hand_over()
        else:
            self._append_membership(set(self.voters) ^ {name})
        return None

    def _works(self, node: Any) -> bool:
        progress, timeout_s = self.progress[node], self.settings.election_min_s
        if node.id in self.learners:
            timeout_s += self.pause_s(is_learner=True)
        return (
            node in self.connected
            and not progress.unproven
            and progress.match > 0
            and self.now - self.last_response_at.get(node, 0.0) < timeout_s
        )

    def _has_caught_up(self, node: Any) -> bool:
        behind = self.commit_index - self.progress[node].match
        return self._works(node) and behind <= self.settings.inflight_entries

    def _append_membership(self, names: set[str]) -> None:
        index = self.log.last_index + 1
        voters = map(self.describe, names)
        membership = self.membership.followed_by(voters, term=self.term, index=index)
        self.log.append(membership_entry(membership), index, self.term)
        self.follow_log()
        self.send_needed = True
