"""The ``distroml cluster``, ``nodes``, ``leader``, ``drain`` and ``undrain`` commands."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import TYPE_CHECKING

from distroml.cli.commands.gpus import show_gpus
from distroml.cli.context import Ctx, print_json, print_table
from distroml.cli.durations import parse_duration
from distroml.cli.terminal import say
from distroml.client import AsyncClient
from distroml.common.text.sizes import size
from distroml.errors import ConfigError
from distroml.model import GONE, NodeStatus

if TYPE_CHECKING:
    from distroml.client import types


def nodes(*, ctx: Ctx) -> int:
    """List the nodes and their resources."""
    page = ctx.run(AsyncClient.nodes)
    if ctx.json:
        print_json(page)
        return 0
    print_nodes(page)
    return 0


def cluster(*, ctx: Ctx) -> int:
    """Show the leader, the nodes and resource usage.

    With --json: the API's responses under "leader", "nodes" and "resources".
    """

    async def work(
        client: AsyncClient,
    ) -> tuple[types.LeaderView, types.NodeList, types.ResourcesView]:
        return await asyncio.gather(client.leader(), client.nodes(), client.resources())

    leader, page, resources = ctx.run(work)
    if ctx.json:
        print_json({"leader": leader, "nodes": page, "resources": resources})
        return 0
    listed, slots, by_status = page["nodes"], resources["slots"], resources["jobs"]
    alive = sum(node["status"] == NodeStatus.ALIVE for node in listed)
    counts = ", ".join(f"{count} {status}" for status, count in by_status.items() if count)
    say(f"leader  {leader['leader'] or 'none (election in progress)'}, term {leader['term']}")
    say(f"nodes   {alive} of {len(listed)} alive")
    say(f"slots   {slots['used']} of {slots['total']} in use")
    say(f"jobs    {counts or 'none'}")
    say()
    print_nodes(page)
    return 0


def leader(node: str | None = None, /, *, ctx: Ctx) -> int:
    """Show the leader, or transfer leadership to another node.

    Args:
        node: voter to make the leader; training continues meanwhile.
    """
    if node is None:
        response = ctx.run(AsyncClient.leader)
    else:
        response = ctx.run(lambda client: client.transfer_leadership(node))
    if ctx.json:
        print_json(response)
        return 0
    say(
        f"{response['leader'] or 'none (election in progress)'}, term {response['term']}"
        + (f", {response['url']}" if response["url"] else "")
    )
    return 0


def drain(
    node: str,
    /,
    *,
    undo: bool = False,
    deadline: str | None = None,
    gpu: str | None = None,
    reason: str = "",
    ctx: Ctx,
) -> int:
    """Move a node's workers elsewhere at a step boundary; it gets no new ones, even after a restart, until --undo.

    Args:
        node: name of the node; it may be down.
        undo: schedule workers on it again, even if it was excluded after failures.
        deadline: such as 2m. Workers get that time to save, and stop even if no other node can take them.
        gpu: only this GPU of the node: its index or UUID, as 'distroml gpus' shows them.
        reason: with --gpu: why, for 'distroml gpus'.
    """
    if gpu is not None:
        if not gpu.strip("."):
            raise ConfigError("--gpu: give the index or UUID of a GPU; 'distroml gpus' lists them.")
        if deadline is not None:
            raise ConfigError("--deadline is for whole nodes; leave it or --gpu out.")
        show_gpus(
            ctx.run(lambda client: client.drain_gpu(node, gpu, undo=undo, reason=reason)), ctx
        )
        return 0
    if reason:
        raise ConfigError("--reason is recorded only for single GPUs; leave it out, or give --gpu.")
    deadline_s = None if deadline is None else parse_duration(deadline, "--deadline")
    page = ctx.run(lambda client: client.drain(node, undo=undo, deadline_s=deadline_s))
    if ctx.json:
        print_json(page)
    else:
        print_nodes(page)
    return 0


def undrain(node: str, /, *, gpu: str | None = None, ctx: Ctx) -> int:
    """Schedule workers on a node or one of its GPUs again; the same as 'drain --undo'.

    Args:
        node: name of the node. Its drained and quarantined GPUs stay so.
        gpu: index or UUID of one of its GPUs. This also lifts a quarantine.
    """
    return drain(node, undo=True, gpu=gpu, ctx=ctx)


def print_nodes(page: types.NodeList) -> None:
    """Print the table of nodes."""
    print_table(
        (
            "NAME",
            "STATUS",
            "ROLE",
            "SLOTS",
            "STARTS",
            "CPU",
            "MEMORY",
            "HTTP",
            "RANKS AT",
            "LABELS",
            "REASON",
        ),
        (
            (
                row["name"],
                row["status"],
                "leader" if row["leader"] else row["role"],
                f"{row['slots_used']}/{row['slots']}",
                row["incarnation"],
                _percent(row["cpu_percent"]),
                _memory(row),
                row["http"],
                _ranks_at(row),
                _labels(row),
                _reason(row),
            )
            for row in page["nodes"]
        ),
        empty="No node is registered yet.",
        right=("SLOTS", "STARTS", "CPU", "MEMORY"),
    )


def _ranks_at(row: types.NodeView) -> str | None:
    """Format the address of a node's ranks, and the nodes that it is cut off from.

    Older nodes do not report the address.
    """
    address, unreachable = row.get("ranks_at"), row.get("apart_from")
    if not unreachable:
        return address
    return f"{address}, cut off from {'all others' if unreachable == ['*'] else ', '.join(unreachable)}"


def _labels(row: types.NodeView) -> str | None:
    labels = row.get("labels", {})
    return ",".join(f"{name}={value}" if value else name for name, value in labels.items()) or None


def _memory(node: types.NodeView) -> str:
    """Format a node's used and total memory. Older nodes do not report the total."""
    used, limit = size(node["memory_bytes"]), node.get("memory_limit_bytes")
    return f"{used} of {size(limit)}" if limit else used


def _reason(row: types.NodeView) -> str:
    """Return the REASON column of a node: the cause of its status, and any warnings."""
    age_s = row.get("heartbeat_age_s")
    if row["status"] == NodeStatus.ALIVE and age_s is not None and not row["connected"]:
        # Without a quorum, the status of a disconnected node cannot be updated.
        return f"not connected, last heard {age_s:.0f} s ago"
    unfit, warning = row.get("unfit"), row.get("torch_warning")  # older nodes do not report these
    if unfit:
        return f"cannot start workers: {unfit}"
    if why := row.get("unfit_for_adapters"):
        warning = f"adapters need their own torch here: {why}"
    left = f"{row['notice_s']:.0f} s left" if row.get("notice_s") else ""
    is_down = row["status"] in GONE
    drained = "drained, even after it comes back" if row.get("drained") and is_down else ""
    aside = set_aside["reason"] if (set_aside := row.get("set_aside")) else None
    kinds = Counter(mark["kind"] for mark in row.get("marks", ()))
    marks = kinds and "marks: " + ", ".join(f"{count} {kind}" for kind, count in kinds.items())
    parts = (aside, marks or None, row["reason"], drained, left, _loose_files(row), warning)
    return "; ".join(filter(None, parts))


def _loose_files(row: types.NodeView) -> str:
    if not row.get("only_copies"):
        return ""
    what = "is handing over" if row.get("handing_over") else "has the only copy of"
    return f"it {what} some files ('distroml storage ls --node {row['name']}')"


def _percent(value: float | None) -> str | None:
    return None if value is None else f"{value:.0f}%"
