"""Detects the secrets, optional packages and GPUs of this node, which some jobs require."""

from __future__ import annotations

import math
import os
import shutil
import site
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from distroml.consensus.state import ClusterState
from distroml.model import WAITING
from distroml.model.nodes.inventory import EXTRAS, PODMAN, UV, Inventory
from distroml.runtime.workspace.environments.installing import find_uv
from distroml.runtime.workspace.secrets import names_by_project
from distroml.spec.gpus import VISIBLE_GPUS

REFRESH_S: Final = 2.0
"""The minimum time between two refreshes of the inventory."""
MAX_SECRET_NAMES: Final = 512
"""Maximum number of secret names in a report.

A node with more reports none, and is then assigned jobs regardless of the secrets they need.
"""
_OTHER_DRIVERS: Final = ("dev/kfd", "dev/dxg", "dev/nvgpu", "dev/nvhost-gpu")
"""Device files of ROCm, WSL and Jetson, which do not reveal the number of GPUs."""


class InventoryCache:
    """A cache of a node's ``Inventory`` that is refreshed when the log advances or jobs are waiting.

    An idle cluster still checks for newly installed packages. A job rejected for a missing package leaves no log entry,
    and will be resubmitted after the installation.
    """

    def __init__(
        self,
        labels: dict[str, str],
        secrets_dir: Path,
        state: Callable[[], ClusterState],
        *,
        projects: tuple[str, ...] | None = None,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self._secrets_dir, self._state, self._monotonic = secrets_dir, state, monotonic
        self._inventory = Inventory(labels=labels, projects=projects)
        self._next_s = self._next_look_s = -math.inf
        self._idle_at: int | None = None
        """The log index of the last check, if no job waited then."""
        self._installed: list[int] = []

    def current(self) -> Inventory:
        state = self._state()
        now_s = self._monotonic()
        if now_s >= self._next_look_s:
            self._next_look_s, installed = now_s + REFRESH_S, installation_times()
            if installed != self._installed:
                self._installed, self._idle_at = installed, None
        if state.index != self._idle_at and now_s >= self._next_s:
            waits = not WAITING.isdisjoint([job.status for job in state.jobs.values()])
            self._next_s, self._idle_at = now_s + REFRESH_S, None if waits else state.index
            self._inventory = replace(
                self._inventory,
                secrets=self._secrets(),
                packages={name: _is_installed(name) for name in EXTRAS}
                | {UV: bool(find_uv()), PODMAN: bool(shutil.which(PODMAN))},
                gpus=count_gpus(),
            )
        return self._inventory

    def _secrets(self) -> dict[str, tuple[str, ...]] | None:
        try:
            names = names_by_project(self._secrets_dir)
        except OSError:  # a directory that cannot be listed may still let its files be read
            return None
        return names if sum(map(len, names.values())) <= MAX_SECRET_NAMES else None


def count_gpus(root: Path = Path("/"), environ: Mapping[str, str] = os.environ) -> int | None:
    """Count GPUs from device files, since agents do not load torch. Returns None if the count is unknown."""
    if environ.get(VISIBLE_GPUS) in ("", "-1"):
        return 0
    if devices := list(root.glob("dev/nvidia[0-9]*")):
        return len(devices)
    # On a host, the first program that uses a GPU has nvidia-modprobe make those files.
    if shutil.which("nvidia-modprobe", path=environ.get("PATH")) or any(
        os.path.exists(root / device) for device in _OTHER_DRIVERS
    ):
        return None
    return 0


def installation_times() -> list[int]:
    """Return the modification times of the site-packages folders, which change when packages do."""
    times = []
    for folder in (*site.getsitepackages(), site.getusersitepackages()):
        with suppress(OSError):
            times.append(os.stat(folder).st_mtime_ns)
    return times


def _is_installed(module: str) -> bool:
    try:
        return find_spec(module) is not None
    except (ImportError, ValueError):
        return False
