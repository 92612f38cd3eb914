"""Commands that record, replicate and discard loose files, which no checkpoint or commit covers."""

from __future__ import annotations

from distroml.model.commands.base import Command, Requested
from distroml.model.nodes.loose_files import Directory


class RecordLooseFiles(Command, frozen=True, gc=False, kw_only=True):
    """Update the records of a node's loose files to match its disks. ``found`` and ``gone`` use record ids."""

    node: str
    found: dict[str, Directory] = {}
    gone: tuple[str, ...] = ()


class RecordLooseCopy(Command, frozen=True, gc=False, kw_only=True):
    """Record that a node has replicated the loose files of the record ``name``, or why it could not."""

    name: str
    tree: str = ""
    problem: str = ""


class CopyLooseFiles(Requested, frozen=True, gc=False, kw_only=True):
    """Request that the loose files of the record ``name`` be replicated by the node that has them."""

    name: str
    project: str


class DiscardLooseFiles(Requested, frozen=True, gc=False, kw_only=True):
    """Discard the loose files of the record ``name`` and delete all their copies."""

    name: str
    project: str


LooseFilesCommand = RecordLooseFiles | RecordLooseCopy | CopyLooseFiles | DiscardLooseFiles
