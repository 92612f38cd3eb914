"""``distroml gpus``: the cluster's GPUs."""

from __future__ import annotations

from typing import TYPE_CHECKING

from distroml.cli.context import Ctx, print_json, print_table
from distroml.cli.terminal import say
from distroml.client import AsyncClient
from distroml.common.text.sizes import size
from distroml.model import NodeStatus
from distroml.model.nodes.gpus import GpuState, short_uuid

if TYPE_CHECKING:
    from distroml.client import types


def gpus(*, ctx: Ctx) -> int:
    """List the GPUs with their state, use and jobs."""
    show_gpus(ctx.run(AsyncClient.gpus), ctx)
    return 0


def show_gpus(page: types.GpuList, ctx: Ctx) -> None:
    """Print the table of GPUs, followed by any driver problems."""
    if ctx.json:
        print_json(page)
        return
    statuses = {node["name"]: node["status"] for node in page["nodes"]}
    print_table(
        ("NODE", "GPU", "UUID", "MODEL", "STATE", "JOB", "RANK", "USE", "MEMORY", "REASON"),
        (
            (
                gpu["node"],
                gpu["index"],
                short_uuid(gpu["uuid"]),
                gpu["model"],
                _state(gpu, statuses[gpu["node"]]),
                gpu["job_id"] or ("(another project)" if gpu["in_use"] else None),
                gpu["rank"],
                None if gpu["utilization_percent"] is None else f"{gpu['utilization_percent']}%",
                _memory(gpu),
                gpu["reason"],
            )
            for gpu in page["gpus"]
        ),
        empty="No node has registered a GPU.",
        right=("GPU", "RANK", "USE", "MEMORY"),
    )
    for node in page["nodes"]:
        for text in filter(None, (node["problem"], node["misfit"])):
            say(f"node {node['name']}: {text}")


def _state(gpu: types.GpuView, node_status: str) -> str:
    words = (
        gpu["state"] if gpu["state"] != GpuState.HEALTHY else "",
        "DRAINED" if gpu["drained"] else "",
        "MISSING" if gpu["missing"] else "",
        f"node {node_status}" if node_status != NodeStatus.ALIVE else "",
    )
    return ", ".join(filter(None, words)) or gpu["state"]


def _memory(gpu: types.GpuView) -> str | None:
    known = (
        amount for amount in (gpu["memory_used_bytes"], gpu["memory_bytes"]) if amount is not None
    )
    return " of ".join(map(size, known)) or None
