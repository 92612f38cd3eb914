"""``distroml files``: list and download a script's output files."""

from __future__ import annotations

import shutil
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from cyclopts import Parameter

from distroml.cli.context import STDIN, Ctx, JobReference, local_time, print_json, print_table
from distroml.cli.lookup import find_file_owner
from distroml.cli.terminal import note, say
from distroml.client import AsyncClient
from distroml.client.downloads import download, folder_path
from distroml.common.text.sizes import files_and_size, size
from distroml.errors import InvalidRequest, NotFound

if TYPE_CHECKING:
    from distroml.client import types


def files(
    job_id: JobReference,
    action: Annotated[str, Parameter(name="ACTION")] = "list",
    path: Annotated[str | None, Parameter(name="PATH")] = None,
    /,
    *,
    output: Annotated[str | None, Parameter(name=("-o", "--output"))] = None,
    force: Annotated[bool, Parameter(show_default=False)] = False,
    ctx: Ctx,
) -> int:
    """List or download the files that a script has written.

    Args:
        action: list or get.
        path: a file or directory of the job; . is all of them.
        output: destination, or - for standard output; default: the current directory.
        force: overwrite existing files.
    """
    if action not in ("list", "get") or (action == "get" and path is None):
        raise InvalidRequest(
            "Write 'distroml files ID [list PATH]', or 'distroml files ID get PATH'; the path . is all files."
        )
    if action == "list" and (output or force):
        raise InvalidRequest("--output and --force are for 'distroml files ID get PATH'.")
    wanted = folder_path(path or "")

    async def work(client: AsyncClient) -> None:
        owner, job = await find_file_owner(client, job_id)
        if job and not job["spec"].get("script"):
            raise NotFound(
                f"Job {owner} ({job['name']}) runs no script and so has no files; see 'distroml checkpoint list'."
            )
        for unstored in job.get("unstored", ()) if job else ():
            note(f"Job {owner} has written more than this: {unstored['message']}.")
        if action == "list":
            page = await client.files(owner, wanted or None)
            print_json(page) if ctx.json else _show(page)
        elif output in (STDIN, "-"):
            await _print_file(client, owner, wanted)
        else:
            result = await download(client, owner, wanted, output or ".", force=force)
            if result.links_left_out:
                note(result.note_on_links())
            if ctx.json:
                counts = {"file_count": result.file_count, "size_bytes": result.size_bytes}
                print_json({"job_id": owner, "target": str(result.target), **counts})
            else:
                say(
                    f"Wrote {result.target}: {files_and_size(result.file_count, result.size_bytes)}."
                )

    ctx.run(work)
    return 0


def _show(page: types.JobFileList) -> None:
    columns = ("SIZE", "MODIFIED")
    print_table(("PATH", *columns), map(_row, page["files"]), empty="No files.", right=("SIZE",))
    if set_aside := page.get("set_aside"):
        print()
        print_table(
            ("SET ASIDE BY RESTARTS", *columns), map(_row, set_aside), empty="", right=("SIZE",)
        )


def _row(file: types.JobFile) -> tuple[str, str, str]:
    if file["type"] == "file":
        return file["path"], size(file["size_bytes"]), local_time(file["modified_at"])
    return file["path"] + (f" -> {file['link']}" if file["link"] else "/"), "", ""


async def _print_file(client: AsyncClient, job_id: str, path: str) -> None:
    """Write a job's file to standard output.

    The file is staged on disk, since the download may have to restart on another node.
    """
    with tempfile.TemporaryDirectory() as directory:
        copy = Path(directory, "file")
        await client.download_file(job_id, path, copy)
        _copy_out(copy)


def _copy_out(path: Path) -> None:
    with path.open("rb") as file:
        shutil.copyfileobj(file, sys.stdout.buffer)
