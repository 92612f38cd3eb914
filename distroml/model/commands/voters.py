"""Commands that follow a change of voters. Raft makes the change itself, in entries of its own."""

from __future__ import annotations

from distroml.model.commands.base import Requested


class AddVoter(Requested, frozen=True, gc=False, kw_only=True):
    """A learner was promoted; this is only for the audit trail."""

    name: str


class RemoveVoter(Requested, frozen=True, gc=False, kw_only=True):
    """A node does not vote any more. If it is gone, the cluster removes it."""

    name: str


VoterCommand = AddVoter | RemoveVoter
