"""Gives the working directory of scripts the same absolute path on every node, since frameworks store that path.

A link would not do: they resolve it. So the run's directory is mounted at a fixed place, in a namespace that only scripts are in.
The workers of a run on one node share that namespace, or their ranks could not open each other's memory in ``/proc``.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from distroml.common.decoders import decode_json
from distroml.common.host.isolation.mount_point import MountPoint, mount_point_of
from distroml.common.host.isolation.namespaces import Namespace
from distroml.errors import InvalidSpec
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.script.inside.injected.workdir import renames
from distroml.runtime.script.worker.processes.generation_lock import is_locked
from distroml.runtime.workspace.stack import ContainerFiles
from distroml.runtime.workspace.workdir.layout import Check, RunDirectory, locked

SWITCH: Final = "DISTROML_SAME_PATH"
_ON: Final = ("", "1", "true", "yes", "on")
_OFF: Final = ("0", "false", "no", "off")


class View(Struct, frozen=True):
    """The working directory as scripts see it."""

    real: Path
    """The directory's path for the worker."""
    path: Path
    """The directory's path for scripts."""
    namespace: Namespace | None = None
    """The namespace that scripts run in, or None for the worker's own."""
    container: ContainerFiles | None = None
    """The container's files, if the namespace is that of an image."""

    def real_path(self, named: str) -> Path:
        """Translate a path as a script sees it to the path at which the worker finds the file."""
        if self.container is not None:
            return self.container.on_node(self.path / named)
        path = self.real / named
        if path.is_relative_to(self.path.parent) and not path.is_relative_to(self.real):
            return self.real.parent / path.relative_to(self.path.parent)
        return path

    def which(self, name: str, search_path: str | None) -> str | None:
        """Find a command among the files that scripts see, as ``shutil.which`` does."""
        if self.container is None:
            return shutil.which(name, path=search_path)
        paths = (
            os.path.join(folder, name) for folder in (search_path or os.defpath).split(os.pathsep)
        )
        return next((path for path in paths if shutil.which(self.real_path(path))), None)

    def popen(
        self, command: Sequence[str], *, env: Mapping[str, str], **options: Any
    ) -> subprocess.Popen[bytes]:
        """Start a process in this view's namespace and directory, with the options of ``subprocess.Popen``.

        Raises:
            OSError: it cannot be started.
        """
        own = {"PWD": str(self.path)}
        if self.path != self.real:
            own[renames.MOUNTED_AT] = str(self.path.parent)
            own[renames.MOUNTED_FROM] = str(self.real.parent)
        namespace = self.namespace
        if namespace is None:
            return subprocess.Popen(command, cwd=self.path, env={**env, **own}, **options)
        preexec = options.pop("preexec_fn", None)

        def enter() -> None:
            namespace.enter()
            os.chdir(self.path)
            if preexec is not None:
                preexec()

        try:
            return subprocess.Popen(command, env={**env, **own}, preexec_fn=enter, **options)
        except subprocess.SubprocessError:
            raise OSError(f"a new process cannot enter {self.real} at {self.path}") from None


class _Holder(Struct, frozen=True):
    """A worker's published handle to its namespace, stored in a file that it keeps locked."""

    pid: int
    descriptors: tuple[int, ...]
    mount_point_inode: int


class SamePath:
    """The owner of the namespace that gives the working directory the same path on every node.

    It lives as long as the worker. An external ``script_dir`` keeps its own path.
    """

    def __init__(self, run_dir: Path, node: str, script_dir: str = "") -> None:
        self._run, self._node = run_dir.resolve(), node
        self._files = RunDirectory(self._run).files
        self._shared = self._run / "workers" / "namespace"
        self._held = contextlib.ExitStack()
        self._mount_point: MountPoint | None = None
        self._view = View(Path(script_dir), Path(script_dir)) if script_dir else None
        self._why_not = ""

    def view(self, variables: Mapping[str, str], check: Check) -> View:
        """Return the view in which the next script starts, setting up the mount if it does not exist.

        Args:
            variables: the script's environment.

        Raises:
            InvalidSpec: ``DISTROML_SAME_PATH`` has an invalid value.
        """
        if self._view is None or (self._mount_point and not self._mount_point.is_there()):
            self._view = self._arrange(check) if is_wanted(variables) else self._plain()
        return self._view

    def use_container(self, container: ContainerFiles, variables: Mapping[str, str]) -> None:
        """Start all scripts in a container, which has the run's directory mounted at the fixed place already."""
        fixed = RunDirectory(mount_point_of(os.geteuid())).files
        view = self._view or View(self._files, fixed if is_wanted(variables) else self._files)
        self._view = replace(view, namespace=Namespace(container.namespaces), container=container)

    def warn(self) -> None:
        """Warn, once per node and run, if the fixed path could not be set up and scripts see the real one."""
        if not self._why_not:
            return
        with contextlib.suppress(OSError):
            self._shared.mkdir(parents=True, exist_ok=True)
            (self._shared / "warned").touch(exist_ok=False)
            say(
                f"distroml: node '{self._node}' cannot give the working directory the path that it has on other nodes "
                f"({self._why_not}), so it is {self._files} here. Absolute paths that the script saves hold only on nodes "
                f"with the same --data-dir. Give all nodes the same one, or allow them namespaces; {SWITCH}=0 ends this warning."
            )

    def close(self) -> None:
        """Release the namespace. Processes that are in it keep it alive."""
        self._held.close()
        self._mount_point = self._view = None

    def _plain(self) -> View:
        return View(self._files, self._files)

    def _arrange(self, check: Check) -> View:
        target = mount_point_of(os.geteuid())
        path = RunDirectory(target).files
        with contextlib.suppress(OSError):
            if os.path.samestat(target.lstat(), self._run.stat()):  # a sandbox has mounted it
                return View(self._files, path)
        try:
            with locked(self._shared / "lock", check):
                self.close()
                self._mount_point = mount_point = MountPoint(target, expected=path.name)
                self._held.callback(mount_point.close)
                namespace = self._of_others(mount_point) or Namespace.make(self._run, target)
                self._held.callback(namespace.close)
                self._offer(_Holder(os.getpid(), namespace.descriptors, mount_point.inode))
        except OSError as error:
            self.close()
            self._why_not = str(error)
            return self._plain()
        return View(self._files, path, namespace)

    def _of_others(self, mount_point: MountPoint) -> Namespace | None:
        for path in self._shared.glob("*.json"):
            with contextlib.suppress(OSError, msgspec.DecodeError):
                if not is_locked(path):  # its worker has ended
                    path.unlink()
                    continue
                holder = decode_json(path.read_bytes(), type=_Holder)
                if holder.mount_point_inode == mount_point.inode:
                    return Namespace.held_by(holder.pid, holder.descriptors)
        return None

    def _offer(self, holder: _Holder) -> None:
        path = self._shared / f"{holder.pid}.json"
        path.unlink(missing_ok=True)
        file = self._held.enter_context(path.open("xb", buffering=0))
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        file.write(msgspec.json.encode(holder))


def is_wanted(variables: Mapping[str, str]) -> bool:
    """Return whether ``DISTROML_SAME_PATH`` enables the fixed path. Raise ``InvalidSpec`` if it is invalid."""
    value = variables.get(SWITCH, "")
    if value.lower() not in (*_ON, *_OFF):
        raise InvalidSpec(
            f"env: {SWITCH} is '{value}' in the variables of the job or the node. Write 0 for the real path of the working "
            "directory, or 1 for the same path on every node.",
            field="env",
        )
    return value.lower() in _ON
