"""A voter's directory that has gone back in time: a restored copy, or a disk that was rolled back.

It has forgotten votes and acknowledgements like an empty one, and counts for nothing until it is proven (`proofs`). There are
two ways to notice it:

- A copy of the log is another file than the one that was written, or brings an earlier stamp with it (`storage`).
- The voters remember how much of the committed log each of them has **held**. A committed entry is never taken back, so a
  voter that is told of more than it has was rolled back. The leader sends the table a few times a second while the log grows,
  and each voter tells the other its row in elections.

If neither shows it, a leader may be elected that lacks acknowledged entries. A node that has them notices that, and stops.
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
"""Least time between two tables of a leader; each costs every voter a write."""


class Rollbacks(LibraryFields):
    """Mixed into `hardening.HardenedRaft`."""

    def held_by(self, node: Any) -> int:
        return self.log.held.get(node.id, 0)

    @property
    def known_committed(self) -> int:
        """Like the commit index, but most of it survives a restart."""
        return max(self.commit_index, self.log.held.get(self.name, 0))

    def keep_held(self, held: dict[str, int]) -> bool:
        """Take rows into this voter's table, as far as its own log bears them out. Returns whether that changed it."""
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
        """`witness` says that this voter once had the log up to `index`."""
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
