"""``distroml storage``: list stored data, and download, replicate or delete loose files.

Loose files are files on a node's disk that no checkpoint or commit covers.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING, Annotated

from cyclopts import Parameter

from distroml.cli.context import Ctx, print_json, print_table, with_subcommands
from distroml.cli.selectors import Switch
from distroml.cli.terminal import note, say
from distroml.client import AsyncClient
from distroml.client.downloads import download_loose
from distroml.common.text.quantities import first_of
from distroml.common.text.sizes import files_and_size, size
from distroml.errors import DistroMLError, InvalidRequest
from distroml.model.nodes.loose_files import MAX_RECORDS

if TYPE_CHECKING:
    from distroml.client import types

MAX_NAMED = 5
WARNING_TIMEOUT_S = 3.0
LooseId = Annotated[str, Parameter(name="ID", help="id of the files, from 'storage ls --loose'")]

storage = with_subcommands("storage")


@storage.command(name=["ls", "list"], sort_key=0)
def list_storage(
    *,
    project: str | None = None,
    node: str | None = None,
    loose: Switch = False,
    limit: int = 100,
    ctx: Ctx,
) -> int:
    """List stored data and its owners: unreplicated files first, then by size.

    Args:
        project: only this project.
        node: only this node's files outside checkpoints and saves.
        loose: only the files on nodes that are outside checkpoints and saves.
        limit: maximum number of rows.
    """
    page = ctx.run(
        lambda client: client.storage(project=project, node=node, loose=loose, limit=limit)
    )
    if ctx.json:
        print_json(page)
        return 0
    columns = ("OWNER", "PROJECT", "KIND", "SIZE", "ID", "STATUS", "WHERE")
    empty = "No files are outside checkpoints and saves." if loose or node else "Nothing is stored."
    print_table(columns, map(_row, page["items"]), empty=empty, right=("SIZE",))
    for item in page["items"]:
        if (record := item["loose"]) and record["problem"]:
            say(f"{record['loose_id']} cannot be copied: {record['problem']}.")
    if page["total_items"] > limit:
        say(f"These are {limit:,} of {page['total_items']:,}; --limit shows more.")
    if page["items"]:
        say(
            f"In all {size(page['size_bytes'])}, of which {size(page['counted_bytes'])} count against quotas."
        )
    return 0


def _row(item: types.StoredItem) -> tuple[object, ...]:
    first = (item["owner"], item["project"], item["kind"], size(item["size_bytes"]))
    if record := item["loose"]:
        return (*first, record["loose_id"], record["status"], f"{record['node']}:{record['path']}")
    return (*first, None, None, item["store"])


@storage.command(name="get", sort_key=1)
def get(
    loose_id: LooseId,
    path: Annotated[str, Parameter(name="PATH")] = ".",
    /,
    *,
    output: Annotated[str, Parameter(name=("-o", "--output"))] = ".",
    force: Switch = False,
    ctx: Ctx,
) -> int:
    """Download files that are outside checkpoints and saves. They are replicated first.

    Args:
        path: download only this file or directory.
        output: destination.
        force: overwrite existing files.
    """
    result = ctx.run(lambda client: download_loose(client, loose_id, path, output, force=force))
    if result.links_left_out:
        note(result.note_on_links())
    counts = {"file_count": result.file_count, "size_bytes": result.size_bytes}
    ctx.show(
        {"loose_id": loose_id, "target": str(result.target), **counts},
        f"Wrote {result.target}: {files_and_size(result.file_count, result.size_bytes)}.",
    )
    return 0


@storage.command(name="copy", sort_key=2)
def copy(*loose_ids: LooseId, node: str | None = None, ctx: Ctx) -> int:
    """Replicate files that are outside checkpoints and saves, so that they outlive their node and backups hold them.

    Args:
        node: instead of ids, select all such files that exist only on this node.
    """

    async def work(client: AsyncClient) -> list[str]:
        chosen = await _chosen(client, loose_ids, node)
        for wait in (False, True):  # request all copies first, so one failure blocks no other
            for loose_id in chosen:
                await client.copy_loose(loose_id, wait=wait)
        return chosen

    copied = ctx.run(work)
    ctx.show({"copied": copied}, f"Replicated {first_of(copied, MAX_NAMED) or 'nothing'}.")
    return 0


@storage.command(name="discard", sort_key=3)
def discard(*loose_ids: LooseId, node: str | None = None, ctx: Ctx) -> int:
    """Permanently delete files that are outside checkpoints and saves.

    Args:
        node: instead of ids, select all such files that exist only on this node.
    """

    async def work(client: AsyncClient) -> list[str]:
        chosen = await _chosen(client, loose_ids, node)
        for loose_id in chosen:
            await client.discard_loose(loose_id)
        return chosen

    discarded = ctx.run(work)
    ctx.show({"discarded": discarded}, f"Discarded {first_of(discarded, MAX_NAMED) or 'nothing'}.")
    return 0


async def _chosen(client: AsyncClient, loose_ids: tuple[str, ...], node: str | None) -> list[str]:
    """Return the given ids of loose files, or the ids of those that exist only on ``node``."""
    if bool(loose_ids) == (node is not None):
        raise InvalidRequest("Give either ids or --node; 'distroml storage ls --loose' lists both.")
    if node is None:
        return list(dict.fromkeys(loose_ids))
    return [record["loose_id"] for record in await _only_copies(client, node)]


async def _only_copies(client: AsyncClient, node: str) -> list[types.LooseView]:
    page = await client.storage(node=node, limit=MAX_RECORDS)
    records = filter(None, (item["loose"] for item in page["items"]))
    return [record for record in records if record["status"] not in ("replicated", "deleting")]


async def warn_of_only_copies(client: AsyncClient, node: str) -> None:
    """Warn about files that exist only on ``node``, before a command removes that node.

    This is best effort: an error or a timeout does not stop the command.
    """
    with contextlib.suppress(DistroMLError, TimeoutError):
        records = await asyncio.wait_for(_only_copies(client, node), WARNING_TIMEOUT_S)
        if paths := [record["path"] for record in records]:
            note(f"Warning: no other node has the files in {first_of(paths, MAX_NAMED)} on {node}.")
