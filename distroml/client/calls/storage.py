"""Client methods for the storage inventory and for loose files, which no checkpoint or commit covers."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import quote

from distroml.client.calls.base import LONG_TIMEOUT_S, Calls, blocking
from distroml.client.calls.records import FILES_PER_PAGE
from distroml.errors import FilesAway, FilesLost, NotFound, StoreError, Unavailable

if TYPE_CHECKING:
    from distroml.client import types

POLL_S = 0.5


def _path(loose_id: str, *more: str) -> str:
    if not loose_id.strip("."):
        raise NotFound("Name loose files by their id; 'distroml storage ls --loose' lists them.")
    return "/".join(("/api/storage", quote(loose_id, safe=""), *more))


class StorageCalls(Calls):
    """The ``AsyncClient`` methods for the storage inventory and loose files."""

    async def storage(
        self,
        *,
        project: str | None = None,
        node: str | None = None,
        loose: bool = False,
        limit: int | None = None,
    ) -> types.StorageList:
        """List stored data and its owners, with unreplicated items first and the rest by size.

        Args:
            node: list only the loose files of this node.
            loose: list only loose files, which are files on a node that no checkpoint or commit covers.
        """
        params = {
            "project": project,
            "node": node,
            "limit": limit,
            "loose": "true" if loose else None,
        }
        return await self._call("GET", "/api/storage", params=params)

    async def copy_loose(
        self, loose_id: str, *, wait: bool = True, timeout_s: float = LONG_TIMEOUT_S
    ) -> types.LooseView:
        """Replicate loose files, so that they outlive their node and can be downloaded.

        Loose files are files on a node that no checkpoint or commit covers.

        Raises:
            StoreError: ``wait`` is set, and their node cannot copy them, is down, or is gone.
        """
        deadline_s = time.monotonic() + timeout_s
        view: types.LooseView = await self._call("POST", _path(loose_id, "copy"))
        while wait and view["status"] != "replicated":
            _check_progress(view)
            if time.monotonic() >= deadline_s:
                raise Unavailable(f"{loose_id} is still being copied after {timeout_s:g} s.")
            await asyncio.sleep(POLL_S)
            view = await self._call("GET", _path(loose_id))
        return view

    async def discard_loose(self, loose_id: str) -> None:
        """Permanently delete a set of loose files, which no checkpoint or commit covers."""
        await self._call("DELETE", _path(loose_id))

    async def loose_files(self, loose_id: str, path: str | None = None) -> types.JobFileList:
        """List all files in a replicated set of loose files, or only those at or below ``path``."""
        files: list[types.JobFile] = []
        params: dict[str, str | int | None] = {"path": path, "limit": FILES_PER_PAGE}
        while True:
            page: types.JobFileList = await self._call(
                "GET", _path(loose_id, "files"), params=params
            )
            files += page["files"]
            if page["next_cursor"] is None:
                return {**page, "files": files}
            params["cursor"] = page["next_cursor"]

    async def download_loose_file(
        self, loose_id: str, path: str, target: str | Path, *, timeout_s: float = LONG_TIMEOUT_S
    ) -> int:
        """Fetch one replicated loose file atomically, and return its size in bytes."""
        source = _path(loose_id, "files", quote(path))
        return await self._transport.download(source, Path(target), timeout_s=timeout_s)


def _check_progress(view: types.LooseView) -> None:
    """Raise an error if replication of the loose files cannot proceed."""
    name, node = view["loose_id"], view["node"]
    if view["status"] == "deleting":
        raise NotFound(f"{name} was discarded.")
    if view["status"] == "lost":
        raise FilesLost(f"{name} was only on node '{node}', which is gone.")
    if view["status"] == "unreachable":
        raise FilesAway(f"{name} is only on node '{node}', which is down; start it.")
    if view["problem"]:
        raise StoreError(
            f"Node '{node}' cannot copy {name}: {view['problem']}. Fix that, or take the files from {view['path']} there."
        )


class BlockingStorageCalls:
    """Synchronous versions of the ``StorageCalls`` methods, for ``Client``."""

    storage = blocking(StorageCalls.storage)
    copy_loose = blocking(StorageCalls.copy_loose)
    discard_loose = blocking(StorageCalls.discard_loose)
    loose_files = blocking(StorageCalls.loose_files)
    download_loose_file = blocking(StorageCalls.download_loose_file)
