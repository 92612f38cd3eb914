"""Download of a job's output files or of loose files, with the semantics of ``cp -r``."""

from __future__ import annotations

import os
import posixpath
import re
import sys
import unicodedata
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from distroml.client.asynchronous import AsyncClient, Json
from distroml.errors import InvalidRequest, NotFound, StoreError
from distroml.model.trees import path_problem

if TYPE_CHECKING:
    from distroml.client import types

_NOT_ON_WINDOWS = re.compile(
    r'[\\:*?"<>|\x00-\x1f]|[. ](/|\Z)|(\A|/)(CON|PRN|AUX|NUL|COM\d|LPT\d) *([./]|\Z)', re.IGNORECASE
)
"""The pattern of names that Windows rejects, or treats as another directory, an alternate stream or a device."""


class Downloaded(NamedTuple):
    """The destination, file count and total size of a completed download."""

    target: Path
    file_count: int
    size_bytes: int
    links_left_out: tuple[str, ...] = ()
    """The symlinks that were skipped on Windows, where creating one requires a privilege."""

    def note_on_links(self) -> str:
        """Return a message for the user that lists ``links_left_out``."""
        return f"Links are left out on Windows: {', '.join(self.links_left_out)}. Name one to get what it points to."


class _Source(NamedTuple):
    """The callbacks that list and fetch remote files, and the wording for errors about them."""

    files: Callable[[str | None], Awaitable[types.JobFileList]]
    fetch: Callable[[str, Path], Awaitable[int]]
    title: str
    advice: str


def folder_path(typed: str) -> str:
    """Normalize a path within a job's folder for the API. The folder itself is the empty string."""
    path = posixpath.normpath(typed).strip("/")
    return "" if path == "." else path


async def download(
    client: AsyncClient, job_id: str, path: str, to: str | os.PathLike[str], *, force: bool
) -> Downloaded:
    """Copy ``path`` of a job's folder to ``to``, or into it if that is a directory.

    Raises:
        NotFound: the job has no such file.
        InvalidRequest: a destination is unsafe, or exists and ``force`` is not set; nothing was written.
        StoreError: ``to`` cannot be written.
    """
    files, fetch = partial(client.files, job_id), partial(client.download_file, job_id)
    origin = _Source(files, fetch, f"Job {job_id}", f"see 'distroml files {job_id}'")
    return await _download(origin, path, to, force=force)


async def download_loose(
    client: AsyncClient, loose_id: str, path: str, to: str | os.PathLike[str], *, force: bool
) -> Downloaded:
    """Replicate loose files, then download them as ``download`` does."""
    await client.copy_loose(loose_id)
    files = partial(client.loose_files, loose_id)
    fetch = partial(client.download_loose_file, loose_id)
    origin = _Source(files, fetch, loose_id, "leave out the path to get all")
    return await _download(origin, path, to, force=force)


async def _download(
    origin: _Source, path: str, to: str | os.PathLike[str], *, force: bool
) -> Downloaded:
    path = folder_path(path)
    files = await _listed(origin, path)
    links = [file["path"] for file in files if file["type"] == "link" and sys.platform == "win32"]
    files = [file for file in files if file["path"] not in links]
    try:
        target, destinations = _places(files, path, os.fspath(to), force=force)
        sizes = [await _fetch(origin, file, place) for place, file in destinations.items()]
    except OSError as error:
        raise StoreError(f"{to} cannot be written: {error.strerror or error}.") from None
    return Downloaded(
        target, sum(file["type"] == "file" for file in files), sum(sizes), tuple(links)
    )


async def _listed(origin: _Source, path: str) -> list[Json]:
    """List the files at or below ``path``, following it if it is a symlink such as ``last.ckpt``.

    Each entry gains the key ``below``, its path relative to the listed file or directory.
    """
    files = (await origin.files(path or None))["files"]
    source = path
    if files and files[0]["path"] == path and files[0]["type"] == "link":
        source = folder_path(posixpath.join(posixpath.dirname(path), files[0]["link"] or ""))
        files = (await origin.files(source or None))["files"]
    if not files:
        what = f"no file {source!r}" if source else "no files"
        raise NotFound(f"{origin.title} has {what}; {origin.advice}.")
    return [{**file, "below": file["path"].removeprefix(source).lstrip("/")} for file in files]


def _places(files: list[Json], path: str, to: str, *, force: bool) -> tuple[Path, dict[Path, Json]]:
    """Validate the local destinations, and return the download's root and its files by local path.

    ``path`` is the remote path that ``files`` were listed from, and ``to`` the requested destination.
    """
    target = Path(to).expanduser()
    if target.is_dir() or to.endswith(("/", os.sep)):
        _check_names([posixpath.basename(path)])
        target /= posixpath.basename(path)
    _check_names([file["below"] for file in files])
    destinations = {target / file["below"]: file for file in files}
    links = {place for place, file in destinations.items() if file["type"] == "link"}
    for place, file in destinations.items():
        above = [parent for parent in place.parents if target in parent.parents]
        if (file["below"] and path_problem(file["below"])) or any(
            parent in links or parent.is_symlink() for parent in above
        ):
            raise InvalidRequest(
                f"{place} may lie outside of {target}; get it into an empty directory."
            )
        if file["type"] != "directory" and os.path.lexists(place) and not force:
            raise InvalidRequest(
                f"{place} exists; name another destination, or replace it with --force (in Python, force=True)."
            )
    return target, destinations


def _check_names(paths: list[str]) -> None:
    """Reject paths that are valid on Linux but would be invalid or collide on this operating system."""
    if (system := sys.platform) not in ("win32", "darwin"):
        return
    advice = "Get that file alone under another name, and the others by their directories."
    seen: dict[str, str] = {}
    for path in paths:
        if system == "win32" and _NOT_ON_WINDOWS.search(path):
            raise InvalidRequest(f"Windows cannot have a file named {path!r}. {advice}")
        other = seen.setdefault(unicodedata.normalize("NFC", path).lower(), path)
        if other != path:
            raise InvalidRequest(f"{path!r} would replace {other!r} on this system. {advice}")


async def _fetch(origin: _Source, file: Json, local_path: Path) -> int:
    _make_place(file, local_path)
    if file["type"] != "file":
        return 0
    size_bytes = await origin.fetch(file["path"], local_path)
    if file["executable"]:
        _make_executable(local_path)
    return size_bytes


def _make_place(file: Json, local_path: Path) -> None:
    (local_path if file["type"] == "directory" else local_path.parent).mkdir(
        parents=True, exist_ok=True
    )
    if file["type"] == "link":
        local_path.unlink(missing_ok=True)
        local_path.symlink_to(file["link"])


def _make_executable(local_path: Path) -> None:
    mode = local_path.stat().st_mode
    local_path.chmod(mode | (mode & 0o444) >> 2)  # executable for all who may read it
