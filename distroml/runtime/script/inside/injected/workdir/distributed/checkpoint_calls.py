"""Tracking of a script's ``torch.distributed.checkpoint`` calls, through public names only."""

from __future__ import annotations

import contextlib
import os
import sys
import threading

from ...hooks.table import SAVES
from .joint_checkpoints import SHARD_SUFFIX, JointCheckpoints

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from typing import Any

    from ...hooks.imports import Imports
    from ...hooks.wrappers import Call
    from ...line import Line
    from ..boundaries import Boundaries

PACKAGE = "torch.distributed.checkpoint"
_STEPPING = (
    "get_state_dict",
    "set_state_dict",
    "get_optimizer_state_dict",
    "set_optimizer_state_dict",
)
"""The functions that run a no-op optimizer step to make a fresh optimizer create its state."""
_POSITIONAL = ("process_group", "coordinator_rank", "no_dist")
"""The positional parameters of ``save_state_dict`` after the state and the writer."""


class CheckpointCalls:
    """Hooks that report distributed checkpoint saves to the worker, and send shards to rank 0's node.

    Args:
        on_save: called by the thread that starts a save; returns the step if the script's loop counts steps itself.
    """

    def __init__(
        self,
        directory: str,
        line: Line,
        boundaries: Boundaries,
        on_save: Callable[[], int | None],
    ) -> None:
        self._line, self._boundaries, self._on_save = line, boundaries, on_save
        self._joint = JointCheckpoints(directory, boundaries.working_directory)
        self._thread = threading.local()

    @property
    def is_in_call(self) -> bool:
        """Whether this thread is in a checkpoint call, where optimizer steps and ``torch.save`` are ignored."""
        return getattr(self._thread, "depth", 0) > 0

    def watch(self, imports: Imports) -> None:
        def watch_saver(module: Any) -> None:
            SAVES.steer(module, "save", self._save)
            SAVES.steer(module, "save_state_dict", self._save)
            SAVES.steer(module, "async_save", self._async_save)

        def watch_files(module: Any) -> None:
            SAVES.observe(module.FileSystemReader, "read_metadata", after=self._has_read_metadata)
            if not self._boundaries.external:
                SAVES.steer(
                    getattr(module, "FileSystem", None), "create_stream", self._create_stream
                )
                self._joint.watch_files()

        def watch_state(module: Any) -> None:
            for name in _STEPPING:
                SAVES.steer(module, name, self._call)

        imports.after(f"{PACKAGE}.state_dict_saver", watch_saver)
        imports.after(f"{PACKAGE}.filesystem", watch_files)
        imports.after(f"{PACKAGE}.state_dict", watch_state)

    def _call(self, function: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
        self._thread.depth = getattr(self._thread, "depth", 0) + 1
        try:
            return function(*arguments, **named)
        finally:
            self._thread.depth -= 1

    def _save(self, save: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
        if self._line.is_dry():  # the ranks' plans for a save have no stand-in
            _make_folder(arguments, named)
            return None
        writer, folder = _target_of(arguments, named)
        options = {**dict(zip(_POSITIONAL, arguments[2:])), **named}
        file_writer = sys.modules[PACKAGE].FileSystemWriter
        uploads = named.get("use_collectives", True) and isinstance(
            writer, (file_writer, type(None))
        )
        with self._saving(folder, options) as end, contextlib.ExitStack() as stack:
            if uploads and self._is_joint(folder, options):
                if writer is None:
                    writer = named["storage_writer"] = file_writer(folder)
                stack.enter_context(self._uploading(writer))
                stack.callback(self._joint.delete_dropped)
            metadata = self._call(save, *arguments, **named)
        end(True)
        return metadata

    def _async_save(self, save: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
        """Track an ``async_save`` until its future completes. Its background writer goes through ``save``."""
        if self._line.is_dry():
            _make_folder(arguments, named)
            return _finished_save(named)
        with self._saving(_target_of(arguments, named)[1], named) as end:
            response = save(*arguments, **named)
        future = getattr(response, "upload_completion", response)
        self._boundaries.saves.follow(future, end)
        return response

    @contextlib.contextmanager
    def _saving(
        self, folder: str | None, named: dict[str, Any]
    ) -> Iterator[Callable[[bool], None]]:
        """Register a save, and yield a callback that ends it and takes whether it succeeded."""
        path = None if self._boundaries.external else self._joint.relative(folder)
        saves = self._boundaries.saves
        saves.catch_up()
        if folder is None or saves.is_under_way(folder):
            yield lambda has_succeeded: None
            return
        step, began_at = self._on_save(), self._boundaries.steps
        if path is not None and self._is_joint(folder, named):
            self._joint.remember(path)
        saves.begin(folder, path, began_at)
        self._boundaries.is_writing(folder, True)

        def end(has_succeeded: bool) -> None:
            if has_succeeded:
                steps_ago = 0 if step is not None else self._boundaries.steps - began_at
                self._tell("Saved", folder, step, max(0, steps_ago))
            saves.end(folder, has_succeeded)
            self._boundaries.is_writing(folder, False)

        try:
            yield end
        except BaseException:
            end(False)
            raise

    def _is_joint(self, folder: str | None, named: dict[str, Any]) -> bool:
        """Return whether this is a multi-rank save, coordinated by rank 0, into the job's own directory."""
        dist: Any = sys.modules["torch.distributed"]
        if self._boundaries.external or self._joint.relative(folder) is None:
            return False
        if named.get("no_dist") or not (dist.is_available() and dist.is_initialized()):
            return False
        group, coordinator = named.get("process_group"), named.get("coordinator_rank", 0)
        if group is not None:
            coordinator = dist.get_process_group_ranks(group)[coordinator]
        return bool(coordinator == 0) and dist.get_world_size(group) > 1

    @contextlib.contextmanager
    def _uploading(self, writer: Any) -> Iterator[None]:
        """Make ``writer`` upload its files after ``write_data``, including any subclass's work, has finished."""
        write_data, own = writer.write_data, vars(writer).get("write_data")

        def write_and_upload(plan: Any, *arguments: Any, **named: Any) -> Any:
            future = write_data(plan, *arguments, **named)
            self._joint.upload(_files_of(os.fspath(writer.path), plan, future.wait()))
            return future

        writer.write_data = write_and_upload
        try:
            yield
        finally:
            del writer.write_data
            if own is not None:
                writer.write_data = own

    def _has_read_metadata(self, call: Call) -> None:
        self._tell("Loaded", str(call.argument(0).path))

    @contextlib.contextmanager
    def _create_stream(
        self, create: Callable[..., Any], system: Any, /, path: Any, mode: str
    ) -> Iterator[Any]:
        with contextlib.ExitStack() as stack:
            remote = stack.enter_context(self._joint.remote_stream(path)) if mode == "rb" else None
            yield stack.enter_context(create(system, path, mode)) if remote is None else remote

    def _tell(self, kind: str, folder: str, *fields: object) -> None:
        with contextlib.suppress(OSError, ValueError):  # only the coordinator's node has it
            self._line.tell(kind, os.stat(os.path.join(folder, ".metadata")).st_mtime_ns, *fields)


def _make_folder(arguments: tuple[Any, ...], named: dict[str, Any]) -> None:
    """Make the folder of a discarded save, since the script may add to it or rename it. The sandbox diverts that."""
    if (folder := _target_of(arguments, named)[1]) is not None:
        os.makedirs(folder, exist_ok=True)


def _finished_save(named: dict[str, Any]) -> Any:
    """Return what ``async_save`` would return for a save that has completed."""
    from concurrent.futures import Future

    future: Future[None] = Future()
    future.set_result(None)
    response = getattr(sys.modules[f"{PACKAGE}.state_dict_saver"], "AsyncSaveResponse", None)
    return response(future, future) if response and named.get("async_stager") else future


def _target_of(arguments: tuple[Any, ...], named: dict[str, Any]) -> tuple[Any, str | None]:
    """Return the writer that a save was given, and its directory if that is on a local file system."""
    writer = arguments[1] if len(arguments) > 1 else named.get("storage_writer")
    target = named.get("checkpoint_id") or getattr(writer, "path", None)
    is_local = isinstance(target, (str, os.PathLike)) and "://" not in str(target)
    return writer, os.fsdecode(target) if is_local else None  # type: ignore[arg-type]


def _files_of(folder: str, plan: Any, results: list[Any]) -> list[str]:
    """Return the files that a rank has written. One that has nothing to save writes a file that no result names."""
    names = {getattr(result.storage_data, "relative_path", "") for result in results}
    files = {os.path.join(folder, name) for name in names}
    if prefix := getattr(plan.storage_data, "prefix", ""):
        files.add(os.path.join(folder, f"{prefix}0{SHARD_SUFFIX}"))
    return sorted(filter(os.path.isfile, files))
