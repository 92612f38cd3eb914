"""Commands about saved views: named queries over a project's runs."""

from __future__ import annotations

from distroml.model.commands.base import Write


class SaveView(Write, frozen=True, gc=False, kw_only=True):
    """Save a view, replacing any view of the same name."""

    project: str
    name: str
    query: str
    owner: str
    """The requester, or empty if the cluster has no accounts."""
    is_admin: bool = False
    """Whether the requester may replace other users' views."""


class RemoveView(Write, frozen=True, gc=False, kw_only=True):
    """Delete a view. ``owner`` and ``is_admin`` are as in ``SaveView``."""

    project: str
    name: str
    owner: str
    is_admin: bool = False


SavedViewCommand = SaveView | RemoveView
