"""Commands that follow a change of voters. Raft makes the change itself, in entries of its own."""

from __future__ import annotations

from distroml.model.commands.base import Requested


class AddVoter(Requested, frozen=True, gc=False, kw_only=True):
    """Record in the audit trail that a learner was promoted to voter."""

    name: str


class RemoveVoter(Requested, frozen=True, gc=False, kw_only=True):
    """Record that a node is no longer a voter. If the node is gone, the cluster also removes it."""

    name: str


VoterCommand = AddVoter | RemoveVoter
