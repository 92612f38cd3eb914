"""Describes how a process is started in a job's stack: its Python, its packages, and its container if it has one."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from msgspec import Struct

DEFERRED = "DISTROML_IN_IMAGE_"
"""Duplicate of ``images.entering.DEFERRED``, since that module cannot import from the package."""
MAX_LINKS = 40
"""How many symbolic links Linux follows in one path."""


class ContainerFiles(Struct, frozen=True):
    """Access to a container's file system from a process outside the container."""

    pid: int
    """The id of the container's main process."""
    namespaces: tuple[int, ...]
    """Open descriptors of the container's namespaces, which child processes can enter without a ``prefix``."""
    python: str
    """The image's ``python3``."""

    def on_node(self, path: Path) -> Path:
        """Translate an absolute container path to a path on the node, resolving symlinks inside the container."""
        root = resolved = Path(f"/proc/{self.pid}/root")
        rest, links = list(path.parts), 0
        while rest:
            part = rest.pop(0)
            if part.startswith("/") or (part == ".." and resolved == root):
                resolved = root
            elif part == "..":
                resolved = resolved.parent
            elif links < MAX_LINKS and os.path.islink(resolved / part):
                rest[:0], links = (resolved / part).readlink().parts, links + 1
            else:
                resolved /= part
        return resolved


class Stack(Struct, frozen=True, kw_only=True):
    """The interpreter, variables and container in which a job runs. The defaults describe the node's own."""

    python: str = sys.executable
    """Path of an interpreter that can import ``distroml``. With a ``prefix``, it may exist only in the container."""
    variables: dict[str, str | None] = {}
    """Changes to the node's environment variables; None removes one. The job's own are applied afterwards."""
    python_path: str = ""
    """A folder that makes DistroML importable. It comes first on ``PYTHONPATH``, even if the job sets that variable."""
    prefix: tuple[str, ...] = ()
    """A command that enters the stack and then executes its arguments, in the same process and with the same descriptors."""
    key: str = ""
    """Identifies the stack on this node: a process that was started in it can serve any job with the same key."""
    container: ContainerFiles | None = None

    def command(self, words: Sequence[str]) -> list[str]:
        """Return the command that runs ``words`` in this stack."""
        return [*self.prefix, *words]

    def before_prefix(self, variables: Mapping[str, str]) -> dict[str, str]:
        """Return the environment in which to start ``command`` so that it sees ``variables`` inside the stack.

        The prefix is a program of the node, and so needs the node's settings for the dynamic loader.
        """
        if self.container is None:
            return dict(variables)
        return {
            DEFERRED + name if name.startswith("LD_") else name: value
            for name, value in variables.items()
        } | {name: value for name, value in os.environ.items() if name.startswith("LD_")}

    def environment(
        self, inherited: Mapping[str, str], own: Mapping[str, str] | None = None
    ) -> dict[str, str]:
        """Return the node's environment variables with this stack's changes, and then the job's ``own``."""
        merged = {**inherited, **self.variables, **(own or {})}
        if self.python_path:
            folders = (self.python_path, merged.get("PYTHONPATH"))
            merged["PYTHONPATH"] = os.pathsep.join(filter(None, folders))
        return {name: value for name, value in merged.items() if value is not None}
