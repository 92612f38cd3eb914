"""Detects a voter whose data directory is a restored copy or was rolled back.

Like a voter with an empty directory, it has forgotten votes and acknowledgements, so it counts toward no quorum until
it is proven (`voter_proofs`). It is detected in two ways:

- A copied log has a different file identity, or comes with an outdated stamp (`storage.directory`).
- Voters record the highest committed index that each of them has **held**. Committed entries are never removed, so a
  voter whose log is shorter than that was rolled back. The leader sends this table a few times per second while the log
  grows, and election messages carry the recipient's row.

If both checks miss a rollback, a leader may be elected that is missing acknowledged entries. Any node that has those
entries detects the conflict and stops.
"""

from __future__ import annotations

import logging
from typing import Any, Final

from distroml.consensus.raft.library.fields import LibraryFields
from distroml.consensus.raft.messages import Append
from distroml.consensus.raft.types import Diverged
from distroml.consensus.raft.voter_proofs import new_nonce

logger = logging.getLogger(__name__)

HELD_PAUSE_S: Final = 0.2
"""The minimum interval between updates of the `held` table, each of which costs every voter a write."""


class Rollbacks(LibraryFields):
    """The detection of rolled-back data directories; a mixin of `hardening.HardenedRaft`."""

    def held_by(self, node: Any) -> int:
        return self.log.held.get(node.id, 0)

    @property
    def known_committed(self) -> int:
        """The highest index known to be committed. Unlike `commit_index`, it mostly survives a restart."""
        return max(self.commit_index, self.log.held.get(self.name, 0))

    def keep_held(self, held: dict[str, int]) -> bool:
        """Update the highest committed index that each voter has stored; return whether any changed.

        The values in `held` are capped at `known_committed`.
        """
        known, committed = self.log.held, self.known_committed
        table = {
            name: max(known.get(name, 0), min(held.get(name, 0), committed)) for name in self.voters
        }
        table[self.name] = committed
        if table == known:
            return False
        self.log.set_held(table)
        return True

    def check_held(self, witness: Any, index: int) -> None:
        """Step down and stop counting toward quorums if this voter's log has lost entries.

        `index` is the highest committed index that the peer `witness` has seen this voter store.
        """
        if index <= self.log.last_index or not self.log.proven:
            return
        logger.warning(
            "%s: its log ends at entry %d, but %s has seen it hold entry %d: the disk was rolled back",
            self.name, self.log.last_index, witness.id, index,
        )  # fmt: skip
        self.log.disprove(new_nonce(self.rng, copy=True))
        self.step_down(self.term)

    def check_agreement(self, leader: Any, message: Append) -> None:
        """Raise Diverged if the leader's log lacks an entry that this node knows to be committed."""
        log, committed = self.log, self.known_committed
        if message.prev_index > committed:
            return
        _, anchor, anchor_term = log.entries[0]
        for _, index, term in [(b"", message.prev_index, message.prev_term), *message.entries]:
            if index > committed:
                return
            if term > anchor_term if index < anchor else term != log.term_at(index):
                raise Diverged(
                    f"The leader {leader.id} contradicts committed entry {index}: it is missing acknowledged writes that this "
                    f"node has (its log is committed up to entry {committed}). Probably the disk of a voter was rolled back."
                )
