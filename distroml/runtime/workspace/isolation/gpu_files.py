"""Restricts an isolated run to the GPUs assigned to it.

Each run has copies of the device files ``/dev/nvidiaN``, which its sandboxes see instead of the host's. Root owns the
copies, and only those of the run's GPUs have any permissions. Modes are used because, unlike mounts, they can be
changed from outside: a surviving worker must be able to open the GPU of a rank that joins later.
"""

from __future__ import annotations

import contextlib
import logging
import os
import re
import stat
from collections.abc import Set
from pathlib import Path
from typing import Final

from distroml.common.host.isolation.user_directory import remove_tree

_UUID: Final = re.compile(r"^GPU UUID:\s*(\S+)", re.M)
_MINOR: Final = re.compile(r"^Device Minor:\s*(\d+)", re.M)

_log = logging.getLogger("distroml.agent")


class GpuFiles:
    """Manages each run's copies of the GPU device files, under ``directory``.

    Args:
        root: where ``dev`` and ``proc`` are.
    """

    def __init__(self, directory: Path, root: Path = Path("/")) -> None:
        self._directory, self._root = directory, root
        self._allowed: dict[str, Set[str] | None] = {}
        self._names: dict[str, str] = {}
        """The device file name of each GPU, by UUID. The number in the name is not the GPU's index."""

    def allow(self, run_id: str, uuids: Set[str] | None) -> None:
        """Let a run open only the GPUs in ``uuids``, or all if it is None. Open descriptors are unaffected."""
        if run_id in self._allowed and self._allowed[run_id] == uuids:
            return
        self._allowed[run_id] = uuids
        try:
            self._set_modes(run_id)
        except OSError as error:
            _log.warning("the GPUs of run %s cannot be changed: %s", run_id, error)

    def for_sandbox(self, run_id: str) -> dict[str, str]:
        """Create a run's copies of the device files, and map each original path to its copy.

        The result is empty unless ``allow`` was called for the run.

        Raises:
            OSError: the copies cannot be created.
        """
        originals = self._originals() if run_id in self._allowed else []
        directory = self._directory / run_id
        for original in originals:
            directory.mkdir(0o700, parents=True, exist_ok=True)
            with contextlib.suppress(FileExistsError):
                os.mknod(directory / original.name, stat.S_IFCHR, original.stat().st_rdev)
        self._set_modes(run_id)
        return {str(device): str(directory / device.name) for device in originals}

    def hides_any(self, run_id: str) -> bool:
        """Return whether the host has a GPU that the run cannot open."""
        return self._files_of(self._allowed.get(run_id)) != self._files_of(None)

    def clear(self, run_id: str) -> None:
        """Delete a run's device files once it has no workers on this node."""
        self._allowed.pop(run_id, None)
        remove_tree(self._directory / run_id)

    def _set_modes(self, run_id: str) -> None:
        if not (copies := list((self._directory / run_id).glob("nvidia*"))):
            return
        names = self._files_of(self._allowed.get(run_id, frozenset()))
        for copy in copies:
            original = (self._root / "dev" / copy.name).stat()
            os.chown(copy, -1, original.st_gid)
            copy.chmod(stat.S_IMODE(original.st_mode) if copy.name in names else 0)

    def _files_of(self, uuids: Set[str] | None) -> set[str]:
        everything = {device.name for device in self._originals()}
        if uuids is None:
            return everything
        if not uuids <= self._names.keys():
            self._read_names()
        if unknown := sorted(uuids - self._names.keys()):
            # A MIG instance has no file of its own, and some sandboxes lack the driver's part of /proc.
            _log.warning("no device file is known for %s, so its job can open all GPUs", unknown[0])
            return everything
        return {self._names[uuid] for uuid in uuids}

    def _read_names(self) -> None:
        for path in self._root.glob("proc/driver/nvidia/gpus/*/information"):
            with contextlib.suppress(OSError):  # a GPU that is lost
                text = path.read_text(errors="replace")
                if (uuid := _UUID.search(text)) and (minor := _MINOR.search(text)):
                    self._names[uuid[1]] = f"nvidia{minor[1]}"

    def _originals(self) -> list[Path]:
        return [
            device
            for device in sorted(self._root.glob("dev/nvidia[0-9]*"))
            if device.is_char_device()
        ]
