"""Handlers for cluster-wide commands, such as setting the uid and raising the feature level."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from distroml.consensus.handlers.change import Change, Context, Handlers, Refused
from distroml.consensus.state import ClusterState
from distroml.model import commands as c
from distroml.model.commands.cluster import EraseRun, IdentifyCluster, TransferLeadership
from distroml.model.commands.voters import AddVoter


def _raise_level(state: ClusterState, context: Context, command: c.RaiseLevel) -> Change:
    if command.level < state.level:
        raise Refused("conflict", f"The cluster is at level {state.level} and cannot go back.")
    return Change(replace(state, level=command.level))


def _identify(state: ClusterState, context: Context, command: IdentifyCluster) -> Change:
    return Change(replace(state, uid=state.uid or command.uid))


def _only_audited(state: ClusterState, context: Context, command: c.Requested) -> Change:
    """Handle a command that is logged only for the audit trail."""
    return Change(state)


HANDLERS: Final[Handlers] = {
    c.RaiseLevel: _raise_level,
    TransferLeadership: _only_audited,
    EraseRun: _only_audited,
    AddVoter: _only_audited,
    IdentifyCluster: _identify,
}
