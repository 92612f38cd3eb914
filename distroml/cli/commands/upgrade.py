"""``distroml upgrade``: show the status of a rolling upgrade, or finish it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal

from distroml.cli.context import Ctx, print_json, print_table
from distroml.cli.terminal import say
from distroml.client import AsyncClient
from distroml.errors import Conflict, NotFound

if TYPE_CHECKING:
    from distroml.client import types


def upgrade(what: Literal["finish"] | None = None, /, *, ctx: Ctx) -> int:
    """Show the status of a rolling upgrade, or finish it.

    Install the new version on one node at a time and restart each; jobs keep running. New features are disabled until
    "distroml upgrade finish", and until then you can roll back.

    Args:
        what: "finish" enables the new features. This cannot be undone.
    """
    try:
        response = ctx.run(AsyncClient.cluster if what is None else AsyncClient.finish_upgrade)
    except NotFound:
        raise Conflict(
            "The node that responded has not been upgraded yet; ask one that has, with --url, or upgrade it."
        ) from None
    if ctx.json:
        print_json(response)
        return 0
    say(_summary(response))
    for divergence in response["differing"]:
        say(
            f"The state of node {divergence['node']} differs (seen at entry {divergence['index']}): see the log of the nodes."
        )
    say()
    _print_versions(response["nodes"])
    return 0


def _summary(response: types.ClusterView) -> str:
    level, newest = response["level"], response["newest_level"]
    if level == newest:
        return f"The cluster is at level {level}, the newest that its nodes support."
    if response["can_finish"]:
        return f"The cluster is at level {level}; all nodes support level {newest}: distroml upgrade finish"
    return f"The cluster is at level {level}; these nodes hold level {newest} back:"


def _print_versions(nodes: list[types.NodeVersion]) -> None:
    print_table(
        ("NAME", "ROLE", "VERSION", "LEVEL", "HOLDS BACK"),
        (
            (row["name"], row["role"], row["version"], row["newest_level"], row["holds_back"])
            for row in nodes
        ),
        empty="No node is known yet.",
        right=("LEVEL",),
    )
