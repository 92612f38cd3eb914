"""Raft elections with pre-votes, leader stickiness, vote deduplication and leadership transfer.

This module replaces how PySyncObj starts an election, and filters the messages that reach its vote handling. The
library still grants votes and counts the majority.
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
"""The fraction of the minimum election timeout during which a voter rejects candidates.

The window starts at the leader's last message. It is below 1, so that the first follower to time out is not rejected by
one that received that message slightly later.
"""


class Elections(Rollbacks):
    """The candidate and voter logic of elections; a mixin of `hardening.HardenedRaft`."""

    heard_leader_at: float
    leader_pause_s: float
    """The extra delay that the leader has announced for its next message."""
    pre_vote_term: int | None
    """The term for which a round of pre-votes is under way."""
    pre_vote_rounds: int
    """The number of pre-vote rounds that this node has started."""
    pre_vote_at: float
    supporters: set[str]
    """Voters that granted the current pre-vote or vote, this node included."""
    pre_votes: dict[str, int]
    """The `unproven` nonce of each voter that granted the last pre-vote, whether or not it counts."""
    votes_again: dict[str, int]
    """The subset of `pre_votes` that also granted the real vote, with the same nonce."""
    directories: dict[str, int]
    """The `unproven` nonce of each voter that has replied to this node's requests."""
    started_at: float

    def _majority(self, count: int) -> bool:
        return count > len(self.voters) // 2

    def retry_s(self) -> float:
        """Return a random delay before the next pre-vote. It can be short, as pre-votes disrupt nothing."""
        return self.settings.pre_vote_retry_s * self.rng.uniform(0.5, 1.5)

    def _may_campaign(self) -> bool:
        """Return whether this voter may start an election.

        A voter that may have forgotten its votes needs a unanimous election (see `voter_proofs`), so it must not
        campaign if it knows of a newer membership.
        """
        if self.learner or self.log.proven:
            return not self.learner
        waits = not self.peers and self.now < self.started_at + self.settings.alone_wait_s
        return (self.log.blank or is_copy(self.log.nonce)) and not waits and not self.is_outdated()

    def _founding(self) -> bool:
        """Return whether this node has no history, so that its election would found the cluster.

        Founding needs the votes of all voters.
        """
        return self.log.blank and not self.log.proven and not is_copy(self.log.nonce)

    def _enough(self) -> bool:
        return self.log.proven and self._majority(len(self.supporters))

    def is_unanimous(self, directories: dict[str, int]) -> bool:
        """Return whether the votes win an election by unanimity (see `voter_proofs`).

        This allows an election even if too few voters are known to have intact data to form a majority. `directories`
        maps each voter that granted its vote to its `unproven` nonce.
        """
        if not self._all_voters() <= directories.keys() or self.is_outdated():
            return False
        if self._founding():
            return all(directories.values())
        with_data = [
            name for name in self.voters if not directories[name] or is_copy(directories[name])
        ]
        return self._majority(len(with_data))

    def _all_voters(self) -> set[str]:
        """Return the current voters, plus the previous ones if the last change may be uncommitted.

        A majority of the previous voters may have continued without that change.
        """
        if self.membership.index <= self.known_committed:
            return set(self.voters)
        before = self.membership_at(self.membership.index - 1)
        return {*self.voters, *(before.names or self.given_voters)}

    def _asked(self) -> list[Any]:
        """Return the nodes from which to request votes."""
        if not self._meets_copies():
            return self.others
        names = sorted(self._all_voters().intersection(self.nodes) - {self.name})
        return [self.nodes[name] for name in names]

    def _meets_copies(self) -> bool:
        """Return whether this node, or any voter that has replied, runs on a copied data directory."""
        return is_copy(self.unproven) or any(map(is_copy, self.directories.values()))

    def _accepted_nonce(self, node: Any) -> int:
        """Return the data directory nonce for which `node` may vote although it may have lost data.

        The result is 0 if there is none. See `voter_proofs`.
        """
        if self._meets_copies():
            return self.directories.get(node.id, 0)
        return self.founder_nonce(node.id)

    def _counts(self, node: Any, unproven: int) -> bool:
        """Return whether a voter with this nonce has lost no state and so counts toward a majority."""
        return node in self.peers and unproven in (0, self.founder_nonce(node.id))

    def awaited(self) -> str:
        """Describe what this voter is waiting for before it can vote, or return "" if nothing."""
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
        if with_data := [
            name for name, nonce in self.directories.items() if not nonce or is_copy(nonce)
        ]:
            return (
                f"this voter's data directory is new, but not that of {', '.join(sorted(with_data))}: the cluster "
                "exists, and needs a majority of the voters that still have their data"
            )
        if self.is_outdated():
            voters = ", ".join(self.newest_heard.names)
            return f"this node's data directory is new; it waits for the log of the voters {voters}"
        return f"a new cluster starts once all of its voters have met{whom}"

    def seek_election(self) -> None:
        """Handle an election timeout by starting a pre-vote round, if this node may campaign."""
        timeout_s = self.settings.election_max_s + self.leader_pause_s
        if self.peers and self.now - self.heard_leader_at > timeout_s:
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
        """Start a real election (Raft, section 5.2)."""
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

    def _has_live_leader(self) -> bool:
        """Return whether a leader was active so recently that no other may be elected (hazard L4)."""
        window_s = self.settings.election_min_s * _STICKY_SHARE
        if self.role != LEADER:
            return self.now - self.heard_leader_at < window_s
        answered = sum(self.now - self.last_response_at[node] < window_s for node in self.peers)
        return self._majority(answered + 1)

    def _refuses_as_forgetful(self, request: PreVote | RequestVote) -> bool:
        """Return whether this voter must refuse a candidate because it may have forgotten a vote.

        With an empty directory, it votes only to found a cluster, or for a candidate that names this directory's nonce.
        """
        if self.log.proven or is_copy(self.log.nonce) or request.founded == self.log.nonce:
            return False
        blank_candidate = request.last_index == FIRST_INDEX and request.last_term == 0
        return not (self.log.blank and blank_candidate)

    def _yields_to_me(self, node: Any, request: PreVote) -> bool:
        """Return whether this node wins the tie against a simultaneous candidate with an equal log.

        The lower name wins. If both proceeded, they would split the vote and wait a whole election timeout.
        """
        return (
            self.pre_vote_term == request.term
            and self.now - self.pre_vote_at < self.settings.pre_vote_retry_s / 2
            and (request.last_term, request.last_index) == (self.log.last_term, self.log.last_index)
            and self.name < node.id
        )

    def on_pre_vote(self, node: Any, request: PreVote) -> None:
        self.check_held(node, request.held)
        behind = (request.last_term, request.last_index) < (
            self.log.last_term,
            self.log.last_index,
        )
        granted = (
            request.term > self.term
            and not behind
            and not self._has_live_leader()
            and self.role != LEADER
            and not self._refuses_as_forgetful(request)
            and not self._yields_to_me(node, request)
        )
        if granted:
            # Let this candidate finish its election before we start our own: two at once split the
            # votes.
            soonest = self.now + self.retry_s()
            self.election_deadline = max(self.election_deadline, soonest)
        # Hazard L4: a refusal carries our term, else a candidate behind in terms never catches up.
        self.emit(
            node, VoteReply(request.term, granted, self.term, self.unproven, self.held_by(node))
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
        # Hazard L4: ignore candidates while a leader is active, unless it requested the election.
        if request.term > self.term and not request.transfer and self._has_live_leader():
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
        # The same nonce as in the pre-vote shows that any data loss happened before this election. A new pre-vote round
        # discards these votes.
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
        """Become a follower, adopting `term` without a vote if it is higher (Raft, section 5.1)."""
        if term > self.term:
            self.adopt_term(term, None)
        self.set_role(FOLLOWER)
        self.leader_node = None
        self.pre_vote_term = None
        self.election_deadline = self.now + self.election_timeout_s()
