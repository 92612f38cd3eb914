"""``distroml stacks``: show the Python stack traces of a job's ranks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from distroml.cli.context import Ctx, JobReference, print_json
from distroml.cli.lookup import find_job
from distroml.cli.report.verdicts import evidence_lines
from distroml.cli.terminal import say
from distroml.client import AsyncClient
from distroml.common.text.quantities import numbered

if TYPE_CHECKING:
    from distroml.client import types

MAX_NAMED_NODES = 4
MAX_RANGES = 16


def stacks(job_id: JobReference, /, *, ctx: Ctx) -> int:
    """Show the Python stacks of all threads of all ranks, the most recent call last. The job keeps running."""

    async def work(client: AsyncClient) -> types.StacksView:
        return await client.stacks((await find_job(client, job_id))["job_id"])

    response = ctx.run(work)
    if ctx.json:
        print_json(response)
    else:
        say(
            f"Job {response['job_id']}, generation {response['generation']} (most recent call last):"
        )
        if verdict := response.get("if_stalled"):
            say()
            say("In short:")
            for line in evidence_lines(verdict):
                say(line)
        print_stacks(response, response["nodes"])
    return 0


def print_stacks(taken: types.Stacks | types.StacksView, nodes: Sequence[str] = ()) -> None:
    """Print the stack traces in ``taken``, grouped by the ranks that share them.

    ``nodes`` holds the node of each rank, or is empty if they are unknown.
    """
    for silent in taken["unanswered"]:
        say()
        say(f"{_ranks(silent['ranks'], nodes)}: no stack, {silent['reason']}")
    for stack in taken["stacks"]:
        say()
        say(f"{_ranks(stack['ranks'], nodes)}: {_thread(stack)}")
        for frame in stack["frames"] or ["(no Python code)"]:
            say(f"  {frame}")
    if taken["left_out"]:
        say()
        say(f"{taken['left_out']} more did not fit.")


def _thread(stack: types.Stack) -> str:
    parts = [stack["thread"] or "a thread"]
    if stack["in_child"]:
        parts.append("of a child process")
    if stack["count"] > len(stack["ranks"]):
        parts.append(f"({stack['count']} times)")
    if stack["gil_held"]:
        parts.append("(the GIL of this process is not released)")
    return " ".join(parts)


def _ranks(ranks: Sequence[int], nodes: Sequence[str]) -> str:
    """Format ranks as ranges with their nodes, such as ``Ranks 0-2, 5 on a, b``."""
    names = list(dict.fromkeys(nodes[rank] for rank in ranks if rank < len(nodes)))
    where = f"{len(names)} nodes" if len(names) > MAX_NAMED_NODES else ", ".join(names)
    return numbered("Rank", ranks, MAX_RANGES) + (f" on {where}" if where else "")
