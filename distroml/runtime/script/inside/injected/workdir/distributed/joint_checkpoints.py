"""Assembly of each multi-node checkpoint on the node of rank 0.

Other nodes upload their shards before the save completes, and read missing or stale files from that node.
"""

from __future__ import annotations

import contextlib
import glob
import io
import os
import shutil

from ... import callers
from ...hooks.table import SAVES
from .. import events
from ..other_nodes import BUFFER_BYTES, Nodes, connected

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from typing import Any

    from ..events import Event
    from ..other_nodes import RemoteFile

MAX_REMEMBERED = 1024
SHARD_SUFFIX = ".distcp"


class JointCheckpoints:
    """One process's uploads and downloads for checkpoints that several nodes write together.

    It does nothing on a single node, or outside the working directory.

    Args:
        directory: the program directory (``line.DIRECTORY``).
        working_directory: returns the path of the working directory.
    """

    def __init__(self, directory: str, working_directory: Callable[[], str]) -> None:
        self._directory, self._working_directory = directory, working_directory
        self._saved: dict[str, bool] = {}
        """The directories saved into, each with whether it was missing on rank 0's node after the last save."""

    def watch_files(self) -> None:
        """Follow renames of checkpoints, and reads of shards that bypass torch's reader."""
        kinds = events.READ, events.RENAME, events.COPY_TREE
        events.subscribe(SAVES, kinds, self._on_event, steers=True, in_sandbox=True)

    def _on_event(self, event: Event) -> None:
        try:
            if event.kind == events.READ and event.path.endswith(SHARD_SUFFIX):
                self._download_missing(event.path)
            elif event.source and self._saved and not callers.is_sandboxed:
                self._gather(event.source)
        except OSError as error:  # or the script would go on with a part of its checkpoint
            event.error = error

    def relative(self, given: Any) -> str | None:
        """Return the path ``given`` relative to the working directory, or None if it is outside or not a local path."""
        try:
            path = os.path.realpath(os.fsdecode(given))
        except (TypeError, ValueError):
            return None
        top = os.path.realpath(self._working_directory())
        is_inside = os.path.commonpath([top, path]) == top and "://" not in str(given)
        return os.path.relpath(path, top) if is_inside else None

    def remember(self, path: str) -> None:
        """Record that all nodes save into this directory."""
        self._saved.pop(path, None)
        self._saved[path] = False
        for oldest in list(self._saved)[:-MAX_REMEMBERED]:
            self._saved.pop(oldest, None)

    def upload(self, files: Iterable[str]) -> None:
        """Copy shards that this rank has written to the node of rank 0."""
        nodes = self._nodes()
        if nodes is not None and not nodes.is_first:
            with connected(nodes.servers[0]) as first:
                for file in files:
                    if (path := self.relative(file)) is not None:
                        first.upload(file, path)

    def delete_dropped(self) -> None:
        """Delete the local copies of checkpoints that rank 0 has renamed or deleted. Call it after each save.

        A copy stays until two saves have found it missing, because a script written for separate disks deletes it too,
        and would fail.
        """
        nodes = self._nodes()
        if nodes is None or nodes.is_first or os.environ.get("LOCAL_RANK") != "0":
            return
        with contextlib.suppress(OSError), connected(nodes.servers[0]) as first:
            for path, was_missing in list(self._saved.items()):
                missing = first.first_missing(path)
                self._saved[path] = bool(missing)
                if missing and was_missing:
                    shutil.rmtree(self._absolute(missing), ignore_errors=True)
                    del self._saved[path]

    @contextlib.contextmanager
    def remote_stream(self, file: Any) -> Iterator[io.BufferedReader[Any] | None]:
        """Open a file of a checkpoint on the node of rank 0. Yield None if this node's own file is the one to read."""
        nodes, path = self._nodes(), self.relative(file)
        if nodes is None or nodes.is_first or path is None:
            yield None
            return
        with connected(nodes.servers[0]) as first:
            try:
                remote = first.open(path)
            except FileNotFoundError:
                remote = None
            if remote is None or _is_current(os.fspath(file), remote, nodes.began_ns):
                yield None
            else:
                yield io.BufferedReader(remote, BUFFER_BYTES)

    def _download_missing(self, file: Any) -> None:
        if os.path.lexists(file):
            return
        nodes, path = self._nodes(), self.relative(file)
        if nodes is not None and not nodes.is_first and path is not None:
            with contextlib.suppress(FileNotFoundError), connected(nodes.servers[0]) as first:
                first.download(path, self._absolute(path), nodes.scratch)

    def _gather(self, source: Any) -> None:
        """Fetch other nodes' files in a checkpoint directory, before rank 0's node renames or copies it."""
        path = self.relative(source)
        if path is None or not any(
            f"{folder}/".startswith(f"{path}/") for folder in list(self._saved)
        ):
            return
        nodes = self._nodes()
        if nodes is None or not nodes.is_first:
            return
        for server in nodes.servers[1:]:
            with connected(server) as other:
                for file in other.files_in(path):
                    if not os.path.lexists(self._absolute(file)):
                        with contextlib.suppress(FileNotFoundError):
                            other.download(file, self._absolute(file), nodes.scratch)

    def _absolute(self, path: str) -> str:
        return os.path.join(self._working_directory(), path)

    def _nodes(self) -> Nodes | None:
        """Return the job's nodes, or None if it has one. Not cached: a process may outlive its generation."""
        try:
            return Nodes(self._directory)
        except OSError:
            return None


def _is_current(file: str, remote: RemoteFile, began_ns: int) -> bool:
    """Return whether a local file matches the remote one, or is from a checkpoint this node saved alone."""
    try:
        status = os.stat(file)
    except OSError:
        return False
    if (status.st_size, status.st_mtime_ns) == (remote.size, remote.modified_ns):
        return True
    folder = glob.escape(os.path.dirname(file))
    metadata = (
        path
        for name in (".metadata", "__*.metadata")
        for path in glob.glob(os.path.join(folder, name))
    )
    return not remote.is_joint and any(os.stat(path).st_mtime_ns >= began_ns for path in metadata)
