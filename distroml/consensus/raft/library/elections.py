"""Elections: pre-votes, leader stickiness ("loyalty"), counting each vote once, leadership
transfer.

Replaces how the library starts an election and what it lets through to its vote handling; granting
a vote and counting to a majority stay the library's.
"""

from __future__ import annotations

from typing import Any, Final

from distroml.consensus.raft.library.fields import CANDIDATE, FOLLOWER, LEADER
from distroml.consensus.raft.log import FIRST_INDEX
from distroml.consensus.raft.messages import (
    PreVote,
    RequestVote,
    TimeoutNow,
    VoteGranted,
    VoteReply,
)
from distroml.consensus.raft.rollbacks import Rollbacks
from distroml.consensus.raft.voter_proofs import is_copy

_STICKY_SHARE: Final = 0.9
"""Fraction of the minimum election timeout for which a voter stays loyal after hearing the leader.
It is below 1 so that the first follower to time out is not refused by one that heard the leader
slightly later."""


class Elections(Rollbacks):
    """The candidate's and the voter's side; mixed into `hardening.HardenedRaft`."""

    heard_leader_at: float
    leader_pause_s: float
    """How much later than usual the leader has said that its next message may come."""
    pre_vote_term: int | None
    """The term for which a round of pre-votes is under way."""
    pre_vote_rounds: int
    """Pre-vote rounds started by this node, each after hearing no leader for an election
    timeout."""
    pre_vote_at: float
    supporters: set[str]
    """Voters that granted the current pre-vote or vote, this node included."""
    pre_votes: dict[str, int]
    """Voters that granted the last pre-vote, whether they count or not, with their `unproven`."""
    votes_again: dict[str, int]
    """Those of them that then granted their vote from the same directory."""
    directories: dict[str, int]
    """The `unproven` of each voter that has replied to this node's requests."""
    started_at: float

    def _majority(self, count: int) -> bool:
        return count > len(self.voters) // 2

    def retry_s(self) -> float:
        """Pause before the next round of pre-votes; they disturb nobody, so it may be short."""
        return self.settings.pre_vote_retry_s * self.rng.uniform(0.5, 1.5)

    def _may_campaign(self) -> bool:
        """Whether this voter may start an election. One that has forgotten its votes needs those of all voters
        (`proofs`), so it must not know that there are others by now."""
        if self.learner or self.log.proven:
            return not self.learner
        waits = not self.peers and self.now < self.started_at + self.settings.alone_wait_s
        return (self.log.blank or is_copy(self.log.nonce)) and not waits and not self.is_outdated()

    def _founding(self) -> bool:
        """Whether this node has no history yet, so that its election could only found the cluster,
        which needs all voters."""
        return self.log.blank and not self.log.proven and not is_copy(self.log.nonce)

    def _enough(self) -> bool:
        return self.log.proven and self._majority(len(self.supporters))

    def is_unanimous(self, directories: dict[str, int]) -> bool:
        """Whether these votes are enough although too few of them count: see `proofs`."""
        if not self._all_voters() <= directories.keys() or self.is_outdated():
            return False
        if self._founding():
            return all(directories.values())
        kept = [name for name in self.voters if not directories[name] or is_copy(directories[name])]
        return self._majority(len(kept))

    def _all_voters(self) -> set[str]:
        """With those before a change that may not be committed: a majority of them may have continued without it."""
        if self.membership.index <= self.known_committed:
            return set(self.voters)
        before = self.membership_at(self.membership.index - 1)
        return {*self.voters, *(before.names or self.given_voters)}

    def _asked(self) -> list[Any]:
        if not self._meets_copies():
            return self.others
        names = sorted(self._all_voters().intersection(self.nodes) - {self.name})
        return [self.nodes[name] for name in names]

    def _meets_copies(self) -> bool:
        return is_copy(self.unproven) or any(map(is_copy, self.directories.values()))

    def _accepted_nonce(self, node: Any) -> int:
        """The unproven directory from which this candidate would take a vote of `node`."""
        if self._meets_copies():
            return self.directories.get(node.id, 0)
        return self.founder_nonce(node.id)

    def _counts(self, node: Any, unproven: int) -> bool:
        """Whether a voter with such a directory counts toward a majority: it has lost no state."""
        return node in self.peers and unproven in (0, self.founder_nonce(node.id))

    def awaited(self) -> str:
        """What has to happen before this voter may take part in elections; empty if it
        already may."""
        if not self.unproven or self.learner:
            return ""
        silent = [node.id for node in self.others if node not in self.connected]
        whom = f"; not heard from yet: {', '.join(silent)}" if silent else ""
        if is_copy(self.unproven):
            return (
                "this voter's data directory is a copy or was rolled back; it votes once a leader has proven that it has "
                f"everything, or all voters have met{whom}"
            )
        if self.leader_node is not None or not self.log.blank:
            return "this voter's data directory is new; it votes once a leader has proven that it has everything"
        if knowing := [name for name, one in self.directories.items() if not one or is_copy(one)]:
            return (
                f"this voter's data directory is new, but not that of {', '.join(sorted(knowing))}: the cluster "
                "exists, and needs a majority of the voters that still have their data"
            )
        if self.is_outdated():
            voters = ", ".join(self.newest_heard.names)
            return f"this node's data directory is new; it waits for the log of the voters {voters}"
        return f"a new cluster starts once all of its voters have met{whom}"

    def seek_election(self) -> None:
        patience_s = self.settings.election_max_s + self.leader_pause_s
        if self.peers and self.now - self.heard_leader_at > patience_s:
            self.leader_node = (
                None  # not sooner: the leader may just be late, and no election has begun
            )
        if not self._may_campaign():
            return
        self.pre_votes, self.votes_again = {self.name: self.unproven}, {}
        if not self.peers:
            self.campaign(transfer=False)
            return
        self.pre_vote_rounds += 1
        self.pre_vote_term, self.pre_vote_at = self.term + 1, self.now
        self.supporters = {self.name}
        last_index, last_term = self.log.last_index, self.log.last_term
        for node in self._asked():
            known = self._accepted_nonce(node), self.held_by(node)
            self.emit(node, PreVote(self.pre_vote_term, last_index, last_term, *known))

    def campaign(self, *, transfer: bool) -> None:
        """Starts a real election (Raft, section 5.2)."""
        self.pre_vote_term = None
        self.supporters = {self.name}
        self.election_deadline = self.now + self.election_timeout_s()
        self.leader_node = None
        self.set_role(CANDIDATE)
        self.adopt_term(self.term + 1, self.name)
        self.votes = 1
        self.votes_again = {} if transfer else {self.name: self.unproven}
        last_index, last_term = self.log.last_index, self.log.last_term
        for node in self._asked():
            known = self._accepted_nonce(node), self.held_by(node)
            self.emit(node, RequestVote(self.term, last_index, last_term, transfer, *known))
        if not self.peers:
            self.become_leader()

    def _loyal(self) -> bool:
        """Whether a live leader was heard so recently that no other may be elected (L4)."""
        window_s = self.settings.election_min_s * _STICKY_SHARE
        if self.role != LEADER:
            return self.now - self.heard_leader_at < window_s
        answered = sum(self.now - self.last_response_at[node] < window_s for node in self.peers)
        return self._majority(answered + 1)

    def _refuses_as_forgetful(self, question: PreVote | RequestVote) -> bool:
        """Whether this voter refuses because it may have forgotten a vote. With an empty directory
        it votes only to found a cluster, or for a candidate that names this same directory."""
        if self.log.proven or is_copy(self.log.nonce) or question.founded == self.log.nonce:
            return False
        blank_candidate = question.last_index == FIRST_INDEX and question.last_term == 0
        return not (self.log.blank and blank_candidate)

    def _yields_to_me(self, node: Any, question: PreVote) -> bool:
        """Break the tie when two voters with equal logs ask each other at the same time: the first
        by name proceeds. If both did, they would split the vote and wait a whole election timeout.
        """
        return (
            self.pre_vote_term == question.term
            and self.now - self.pre_vote_at < self.settings.pre_vote_retry_s / 2
            and (question.last_term, question.last_index)
            == (self.log.last_term, self.log.last_index)
            and self.name < node.id
        )

    def on_pre_vote(self, node: Any, question: PreVote) -> None:
        self.check_held(node, question.held)
        behind = (question.last_term, question.last_index) < (
            self.log.last_term,
            self.log.last_index,
        )
        granted = (
            question.term > self.term
            and not behind
            and not self._loyal()
            and self.role != LEADER
            and not self._refuses_as_forgetful(question)
            and not self._yields_to_me(node, question)
        )
        if granted:
            # Let this candidate finish its election before we start our own: two at once split the
            # votes.
            soonest = self.now + self.retry_s()
            self.election_deadline = max(self.election_deadline, soonest)
        # Hazard L4: a refusal carries our term, else a candidate behind in terms never catches up.
        self.emit(
            node, VoteReply(question.term, granted, self.term, self.unproven, self.held_by(node))
        )

    def on_vote_reply(self, node: Any, reply: VoteReply) -> None:
        self.check_held(node, reply.held)
        self.directories[node.id] = reply.unproven
        if reply.current_term > self.term:
            deadline = self.election_deadline
            self.step_down(reply.current_term)
            self.election_deadline = min(deadline, self.election_deadline)
            return
        if not reply.granted or reply.term != self.pre_vote_term or reply.term != self.term + 1:
            return
        self.pre_votes[node.id] = reply.unproven
        if self._counts(node, reply.unproven):
            self.supporters.add(node.id)
        if (self._enough() or self.is_unanimous(self.pre_votes)) and self.role != LEADER:
            self.campaign(transfer=False)

    def on_request_vote(self, node: Any, request: RequestVote) -> None:
        self.check_held(node, request.held)
        if request.term < self.term:
            self.emit(node, VoteReply(request.term, False, self.term, self.unproven))
            return
        # Hazard L4: loyalty to a live leader, unless that leader itself wants the election.
        if request.term > self.term and not request.transfer and self._loyal():
            return
        if self._refuses_as_forgetful(request):
            if request.term > self.term:
                self.step_down(request.term)
            return
        if request.term == self.term and self.voted_for == node.id and self.role == FOLLOWER:
            self.grant(node, self.term)  # the first reply may have been lost
            return
        self.receive_in_library(
            node,
            {
                "type": "request_vote",
                "term": request.term,
                "last_log_index": request.last_index,
                "last_log_term": request.last_term,
            },
        )

    def on_vote_granted(self, node: Any, vote: VoteGranted) -> None:
        # Hazard S8: each voter counts once per term.
        if vote.term != self.term or self.role != CANDIDATE or node.id in self.supporters:
            return
        # With the same directory as in the pre-vote, it had lost what it has lost before this election began. A new round
        # of pre-votes discards this one.
        if self.votes_again and vote.unproven == self.pre_votes.get(node.id):
            self.votes_again[node.id] = vote.unproven
        if self.is_unanimous(self.votes_again):
            self.become_leader()
        elif self.log.proven and self._counts(node, vote.unproven):
            self.supporters.add(node.id)
            self.receive_in_library(node, {"type": "response_vote", "term": vote.term})

    def on_timeout_now(self, node: Any, order: TimeoutNow) -> None:
        if (
            order.term == self.term
            and node == self.leader_node
            and self.log.proven
            and not self.learner
        ):
            self.campaign(transfer=True)

    def step_down(self, term: int) -> None:
        """Adopts a higher term without a vote in it (Raft, section 5.1)."""
        if term > self.term:
            self.adopt_term(term, None)
        self.set_role(FOLLOWER)
        self.leader_node = None
        self.pre_vote_term = None
        self.election_deadline = self.now + self.election_timeout_s()
