"""The views of its runs that a project keeps by name."""

from __future__ import annotations

from distroml.model.commands.base import Write


class SaveView(Write, frozen=True, gc=False, kw_only=True):
    """Keep a view, or replace the one of that name."""

    project: str
    name: str
    query: str
    owner: str
    """Who asks; empty where the cluster has no accounts."""
    is_admin: bool = False
    """They may replace the views of others."""


class RemoveView(Write, frozen=True, gc=False, kw_only=True):
    """Delete a view. ``owner`` and ``is_admin`` are as in ``SaveView``."""

    project: str
    name: str
    owner: str
    is_admin: bool = False


SavedViewCommand = SaveView | RemoveView
