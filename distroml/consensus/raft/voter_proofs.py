"""Log entries that prove a voter with a new or copied data directory safe to count in quorums.

A voter with an empty directory may have lost an earlier one. It has forgotten its votes and what it
acknowledged, so until it is **proven** it does not count toward any commit, election, read or
leader's quorum, except to found a cluster. Each directory has a random nonce, persisted before it
is sent, and an unproven node adds it to its replies. A **copy** of a proven directory, or one that
was rolled back (`rollbacks`), gets a new nonce and is unproven too. There are three proofs, all
no-ops that name nonces:

*The founding entry* is the first of a cluster. A candidate whose log is blank needs the pre-vote
and then the vote of every voter, each time from the same blank directories. A directory never
becomes blank again, so between the two rounds all were blank at once. As long as no majority of the
directories is lost at once, nothing can have been acknowledged before that instant. A voter that
still has the directory that the entry names has therefore forgotten nothing since the cluster was
founded. It is proven by holding the entry, committed or not. Until then it votes for candidates
that hold it.

*The first entry of a leader that all voters elected* lets a cluster resume when most directories
are copies, as after a move. As in the founding, both rounds come from the same directories, so any
loss of data happened before the others voted. If any voter that acknowledged an
entry, or voted in this term, still remembers, the candidate has that entry, or is refused. So a
voter is proven by holding this entry, too. Most directories must be proven or copies: where most are
empty, the cluster stops.

*The proof of one voter*, v, is appended by a leader after v's new directory has contacted it. v is
proven once the leader of its term says that this entry is committed, and v has the log up to that
leader's commit index, which must be an entry of the leader's own term. Why that is enough:

1. The entry was committed by a majority Q without v, after the loss. Say the leader L of term t
   committed it.
2. Suppose v had helped, before the loss, to elect or to follow a leader N of a term n above t. N's
   other voters meet Q in some voter q. Had q voted for N first, it could not have acknowledged the
   entry in the older term t. Had it acknowledged first, it would have refused N: N asked for its
   votes before the loss, thus before the entry existed, so N's log lacks it. Nor does N have an
   entry of a term between t and n, because the same holds for the leader that would have written
   it. (If q itself was emptied between the two, the same holds for its own proof, which is older.)
   So there is no such leader, nor can one still be elected with v's old vote.
3. So every entry that v had helped to commit is of a term up to t. L has them all, below the proof
   if v acknowledged them in L's own term. v holds all of L's log up to the proof, thus all of them,
   as if it had never lost anything.
4. v may have forgotten its vote in term t itself. v's log now has an entry of term t, and no other
   candidate of that term has one, so v can not be made to vote twice in it.

A leader that does not yet know it was deposed cannot prove v: it cannot commit a proof without v's
acknowledgements, because a majority of the others is in a newer term. An entry from before v made
contact proves nothing: a since-replaced leader may have committed it with the acknowledgements that
v has forgotten.
"""

from __future__ import annotations

import random
from typing import Final

import msgspec

from distroml.common.decoders import MsgpackDecoder
from distroml.consensus.raft.messages import NO_OP, Number
from distroml.errors import UNDECODABLE

PROOF_PAUSE_S: Final = 0.5
"""Minimum time between two proofs of the same voter."""

NEW_COPY: Final = 2**62
"""The placeholder nonce of a copied directory that has not generated its own yet."""
_FIRST_OF_COPIES: Final = 2**61 + 1

_encoder = msgspec.msgpack.Encoder()
_decoder = MsgpackDecoder(dict[str, Number])


def new_nonce(rng: random.Random, *, copy: bool) -> int:
    """Generate a directory nonce. Copies use a separate range, so that peers can recognize them."""
    return _FIRST_OF_COPIES + rng.getrandbits(60) if copy else 1 + rng.getrandbits(61)


def is_copy(nonce: int) -> bool:
    return nonce >= _FIRST_OF_COPIES


def proof(nonces: dict[str, int]) -> bytes:
    """Encode the log entry that admits data directories to quorums, given their nonces by voter name."""
    return NO_OP + _encoder.encode(dict(sorted(nonces.items())))


def nonces_in(command: bytes) -> dict[str, int]:
    """Return the nonces that an entry proves, by voter name; empty if it is not a proof."""
    if len(command) == 1 or command[:1] != NO_OP:
        return {}
    try:
        return _decoder.decode(command[1:])
    except UNDECODABLE:
        return {}
