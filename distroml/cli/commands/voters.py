"""``distroml voter``: list, add and remove voters."""

from __future__ import annotations

from typing import TYPE_CHECKING

from distroml.cli.commands.storage import warn_of_only_copies
from distroml.cli.context import Ctx, print_json, print_table, with_subcommands
from distroml.cli.terminal import say
from distroml.client import AsyncClient

if TYPE_CHECKING:
    from distroml.client import types

voter = with_subcommands("voter")


@voter.command(name="ls", sort_key=0)
def list_voters(*, ctx: Ctx) -> int:
    """List the voters, and show how many more may fail."""
    return _show(ctx.run(AsyncClient.voters), ctx)


@voter.command(name="add", sort_key=1)
def add(node: str, /, *, ctx: Ctx) -> int:
    """Promote a learner to a voter, without downtime.

    Args:
        node: name of a node that has joined with "distroml-node --join".
    """
    return _show(ctx.run(lambda client: client.add_voter(node)), ctx)


@voter.command(name=["remove", "rm"], sort_key=2)
def remove(node: str, /, *, ctx: Ctx) -> int:
    """Remove a node from the voters, unless the cluster would lose its majority.

    Args:
        node: a running node becomes a learner; one that is down is removed from the cluster.
    """
    ctx.run(lambda client: warn_of_only_copies(client, node))
    return _show(ctx.run(lambda client: client.remove_voter(node)), ctx)


def _show(response: types.VoterList, ctx: Ctx) -> int:
    if ctx.json:
        print_json(response)
        return 0
    voters = response["voters"]
    rows = [(row["name"], "leader" if row["leads"] else "voter", row["trouble"]) for row in voters]
    print_table(("NAME", "ROLE", "DOES NOT COUNT"), rows, empty="No voter is known.")
    say(
        f"The cluster needs {response['majority']} of {len(voters)}; {response['may_fail']} more may fail."
    )
    if len(voters) % 2 == 0:
        say("An even number survives no more failures than one voter less: add or remove another.")
    return 0
