"""Copies a file or directory that a script has written to this machine, as ``cp -r`` would."""

from __future__ import annotations

import os
import posixpath
import re
import sys
import unicodedata
from pathlib import Path
from typing import NamedTuple

from distroml.client.asynchronous import AsyncClient, Json
from distroml.errors import InvalidRequest, NotFound, StoreError
from distroml.model.trees import path_problem

_NOT_ON_WINDOWS = re.compile(
    r'[\\:*?"<>|\x00-\x1f]|[. ](/|\Z)|(\A|/)(CON|PRN|AUX|NUL|COM\d|LPT\d) *([./]|\Z)', re.IGNORECASE
)
"""There such a name is refused, or means another directory, a hidden stream of another file, or a device."""


class Downloaded(NamedTuple):
    """What was written."""

    target: Path
    file_count: int
    size_bytes: int
    links_left_out: tuple[str, ...] = ()
    """On Windows, where making one needs a privilege."""

    def note_on_links(self) -> str:
        """For the user, if there are ``links_left_out``."""
        return f"Links are left out on Windows: {', '.join(self.links_left_out)}. Name one to get what it points to."


def folder_path(typed: str) -> str:
    """A path in a job's folder as the API writes it; empty for the folder itself."""
    path = posixpath.normpath(typed).strip("/")
    return "" if path == "." else path


async def download(
    client: AsyncClient, job_id: str, path: str, to: str | os.PathLike[str], *, force: bool
) -> Downloaded:
    """Copy ``path`` of a job's folder to ``to``, or into it if that is a directory.

    Raises:
        NotFound: the job has no such file.
        InvalidRequest: a file is in the way, and ``force`` is not given; nothing was written.
        StoreError: ``to`` cannot be written.
    """
    path = folder_path(path)
    files = await _listed(client, job_id, path)
    links = [file["path"] for file in files if file["type"] == "link" and sys.platform == "win32"]
    files = [file for file in files if file["path"] not in links]
    try:
        target, places = _places(files, path, os.fspath(to), force=force)
        sizes = [await _fetch(client, job_id, file, place) for place, file in places.items()]
    except OSError as error:
        raise StoreError(f"{to} cannot be written: {error.strerror or error}.") from None
    return Downloaded(
        target, sum(file["type"] == "file" for file in files), sum(sizes), tuple(links)
    )


async def _listed(client: AsyncClient, job_id: str, path: str) -> list[Json]:
    """What is at or below ``path``. If that is a link, such as ``last.ckpt``, it is followed."""
    files = (await client.files(job_id, path or None))["files"]
    source = path
    if files and files[0]["path"] == path and files[0]["type"] == "link":
        source = folder_path(posixpath.join(posixpath.dirname(path), files[0]["link"] or ""))
        files = (await client.files(job_id, source or None))["files"]
    if not files:
        what = f"no file {source!r}" if source else "no files"
        raise NotFound(f"Job {job_id} has {what}; see 'distroml files {job_id}'.")
    return [{**file, "below": file["path"].removeprefix(source).lstrip("/")} for file in files]


def _places(files: list[Json], path: str, to: str, *, force: bool) -> tuple[Path, dict[Path, Json]]:
    """The destination of the download, and of each of its files."""
    target = Path(to).expanduser()
    if target.is_dir() or to.endswith(("/", os.sep)):
        _check_names([posixpath.basename(path)])
        target /= posixpath.basename(path)
    _check_names([file["below"] for file in files])
    places = {target / file["below"]: file for file in files}
    links = {place for place, file in places.items() if file["type"] == "link"}
    for place, file in places.items():
        above = [one for one in place.parents if target in one.parents]
        if (file["below"] and path_problem(file["below"])) or any(
            one in links or one.is_symlink() for one in above
        ):
            raise InvalidRequest(
                f"{place} may lie outside of {target}; get it into an empty directory."
            )
        if file["type"] != "directory" and os.path.lexists(place) and not force:
            raise InvalidRequest(
                f"{place} exists; name another destination, or replace it with --force (in Python, force=True)."
            )
    return target, places


def _check_names(paths: list[str]) -> None:
    """Refuse names that Linux has and that this system would not keep, or not keep apart."""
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


async def _fetch(client: AsyncClient, job_id: str, file: Json, place: Path) -> int:
    _make_place(file, place)
    if file["type"] != "file":
        return 0
    size_bytes = await client.download_file(job_id, file["path"], place)
    if file["executable"]:
        _make_executable(place)
    return size_bytes


def _make_place(file: Json, place: Path) -> None:
    (place if file["type"] == "directory" else place.parent).mkdir(parents=True, exist_ok=True)
    if file["type"] == "link":
        place.unlink(missing_ok=True)
        place.symlink_to(file["link"])


def _make_executable(place: Path) -> None:
    mode = place.stat().st_mode
    place.chmod(mode | (mode & 0o444) >> 2)  # executable for all who may read it
