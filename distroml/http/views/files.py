"""API representations of the files that a script wrote, and path lookups in their tree."""

from __future__ import annotations

from collections import defaultdict
from typing import Annotated, Literal

from msgspec import Meta, Struct

from distroml.errors import NotFound
from distroml.http.views.jobs import Timestamp, timestamp
from distroml.model.trees import SET_ASIDE, Entry, Tree, is_within

MAX_LINKS = 40
"""The maximum number of symbolic links followed in one path, as in Linux."""


class JobFile(Struct, frozen=True, kw_only=True):
    """A file, symbolic link or directory. Non-empty directories are listed only with ``folders=true``."""

    path: str
    type: Literal["file", "link", "directory"]
    size_bytes: int
    modified_at: Timestamp | None
    executable: bool
    blake3: Annotated[str | None, Meta(description="BLAKE3 hash of the file's contents")]
    link: Annotated[str | None, Meta(description="target of a symbolic link")]
    contains: Annotated[
        int, Meta(description="with folders=true: number of entries in the directory, recursively")
    ] = 0


class JobFileList(Struct, frozen=True, kw_only=True):
    """A page of the stored files of a job's working directory, sorted by path."""

    job_id: str
    files: list[JobFile]
    total_files: Annotated[
        int, Meta(description="number of matching entries on all pages and at all directory levels")
    ]
    size_bytes: Annotated[int, Meta(description="total size on all pages")]
    next_cursor: Annotated[
        str | None, Meta(description="cursor of the next page; null on the last")
    ]
    set_aside: Annotated[
        list[JobFile],
        Meta(
            description=f"the first files displaced by restarts, if no path was requested; the path {SET_ASIDE} lists them all"
        ),
    ] = []


def without_displaced(tree: Tree) -> list[Entry]:
    """Return the tree's entries, except files that restarts displaced."""
    return [entry for entry in tree.entries if not is_within(entry.path, SET_ASIDE)]


def file_list(
    job_id: str,
    tree: Tree,
    *,
    path: str,
    after: str,
    limit: int,
    search: str = "",
    folders: bool = False,
) -> JobFileList:
    """Return a page of the entries at or below ``path`` whose paths sort after ``after``.

    With ``folders``, only one directory level is listed, but the totals still cover all levels.
    """
    path = "/".join(_parts(path))
    matches = _below(tree, path) if path else without_displaced(tree)
    if needle := search.casefold():
        matches = [entry for entry in matches if needle in entry.path.casefold()]
    rows, contents = _one_level(matches, path) if folders else (matches, {})
    rest = [entry for entry in rows if entry.path > after]
    return JobFileList(
        job_id=job_id,
        files=[_view(entry, len(contents.get(entry.path, ()))) for entry in rest[:limit]],
        total_files=len(matches),
        size_bytes=sum(entry.size_bytes for entry in matches),
        next_cursor=rest[limit - 1].path if len(rest) > limit else None,
        set_aside=[] if path else [_view(entry) for entry in _below(tree, SET_ASIDE)[:limit]],
    )


def file_at(job_id: str, tree: Tree, path: str) -> Entry:
    """Return the file at a path, following symbolic links that stay within the tree.

    Raises:
        NotFound: the path does not lead to a file; the message explains why.
    """
    entries = {entry.path: entry for entry in tree.entries}
    resolved = _resolved(entries, path)
    if resolved is None:
        problem = "leads out of the job's folder, or is circular"
    elif resolved in entries and entries[resolved].blob:
        return entries[resolved]
    else:
        problem = "is a directory" if _below(tree, resolved) else "is not among the job's files"
    raise NotFound(
        f"{path[:200]!r} {problem}; 'distroml files {job_id}' or GET /api/jobs/{job_id}/files lists them.",
        field="path",
    )


def _resolved(entries: dict[str, Entry], path: str) -> str | None:
    resolved: list[str] = []
    remaining, links = _parts(path), 0
    while remaining:
        part = remaining.pop(0)
        entry = entries.get("/".join([*resolved, part]))
        if entry is not None and entry.link:
            links += 1
            if links > MAX_LINKS or entry.link.startswith("/"):
                return None
            remaining[:0] = _parts(entry.link)
        elif part != "..":
            resolved.append(part)
        elif resolved:
            resolved.pop()
        else:
            return None
    return "/".join(resolved)


def _parts(path: str) -> list[str]:
    return [part for part in path.split("/") if part not in ("", ".")]


def _below(tree: Tree, path: str) -> list[Entry]:
    inside = f"{path}/" if path else ""
    return [entry for entry in tree.entries if entry.path == path or entry.path.startswith(inside)]


def _one_level(entries: list[Entry], path: str) -> tuple[list[Entry], dict[str, list[Entry]]]:
    """Return the direct children of ``path``, with one entry per directory, and each directory's contents."""
    start = len(path) + 1 if path else 0
    rows: dict[str, Entry] = {}
    contents: dict[str, list[Entry]] = defaultdict(list)
    for entry in entries:
        if (end := entry.path.find("/", start)) >= 0:
            contents[entry.path[:end]].append(entry)
        elif entry.path != path or not entry.is_directory:
            rows[entry.path] = entry
    for directory, inside in contents.items():
        rows[directory] = Entry(
            path=directory,
            size_bytes=sum(entry.size_bytes for entry in inside),
            modified_ns=max(entry.modified_ns for entry in inside),
        )
    return [rows[child] for child in sorted(rows)], contents


def _view(entry: Entry, contains: int = 0) -> JobFile:
    return JobFile(
        path=entry.path,
        type="file" if entry.blob else "link" if entry.link else "directory",
        size_bytes=entry.size_bytes,
        modified_at=timestamp(entry.modified_ns / 1e9) if entry.modified_ns else None,
        executable=entry.executable,
        blake3=entry.blob or None,
        link=entry.link or None,
        contains=contains,
    )
