"""Finds, starts and removes the one container that a run has on a node.

A container exits with its last worker, and Podman then removes it. Its name is recorded before it starts, so that it
can be removed even if Podman was killed: by the run's next worker, or by the agent once the run has finished.
"""

from __future__ import annotations

import contextlib
import logging
import os
import secrets
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from distroml.common.decoders import decode_json
from distroml.runtime.workspace.images import entering, holder
from distroml.runtime.workspace.images.podman import Image, Podman, PodmanError
from distroml.runtime.workspace.stack import ContainerFiles
from distroml.spec.frameworks.containers import Mount

READY_TIMEOUT_S = 60.0
POLL_S, ASK_PODMAN_EVERY_S = 0.01, 1.0
_OPTIONS: Final = (
    *("--detach", "--rm", "--pull=never", "--log-driver=none", "--sdnotify=ignore"),
    # Only the file system comes from the image: ranks share the host's network and /proc.
    *("--network=host", "--pid=host", "--uts=host", "--cgroupns=host"),
    *("--security-opt=label=disable", "--security-opt=unmask=ALL"),
    # Under rootless Podman, this user is the node's own.
    *("--userns=host", "--user=0:0"),
    *("--no-healthcheck", "--image-volume=ignore", "--workdir=/", "--entrypoint=python3"),
)
_NEEDS_PYTHON: Final = (
    "the image needs a python3 of version 3.9 or newer on its PATH, built for this node's processor"
)

_log = logging.getLogger("distroml.agent")


class Container(Struct, frozen=True):
    """A running container to which this process is attached."""

    pid: int
    python: str
    variables: dict[str, str]
    """The image's ``ENV``, plus the variables that Podman and its CDI device files add."""
    socket: str = ""
    namespaces: tuple[int, ...] = ()

    @property
    def files(self) -> ContainerFiles:
        return ContainerFiles(self.pid, self.namespaces, self.python)


class RunContainers:
    """The containers of one run on this node. Workers must hold the ``lock`` file while calling its methods."""

    def __init__(self, run_dir: Path, podman: Podman) -> None:
        self._run_id, self._podman = run_dir.name, podman
        self._directory = run_dir / "workers" / "container"
        self.lock = self._directory / "lock"

    def attach(self) -> Container | None:
        """Attach this process to the running container and return it, or None if none is running."""
        for path in map(str, self._directory.glob("*.sock")):
            with contextlib.suppress(ConnectionError, FileNotFoundError):
                reply, namespaces = entering.attach(path)
                described = decode_json(reply, type=Container)
                return replace(described, socket=path, namespaces=tuple(namespaces))
        return None

    def start(self, image: Image, mounts: Sequence[Mount], devices: Sequence[str]) -> Container:
        """Start a container, and attach this process to it.

        Raises:
            PodmanError: it does not start.
        """
        name = f"distroml-{self._run_id}-{secrets.token_hex(4)}"
        (self._directory / f"{name}.name").touch()
        sets_home = any(entry.startswith("HOME=") for entry in image.config.env)
        user = "" if sets_home else image.config.user.partition(":")[0]
        try:
            self._podman.start(
                [
                    *(f"--name={name}", *_OPTIONS),
                    *(
                        f"--volume={mount.source}:{mount.target}:{'ro' if mount.read_only else 'rw'}"
                        for mount in mounts
                    ),
                    *(f"--device={device}" for device in devices),
                    *(image.id, "-I", "-S", holder.__file__),
                    *(str(self._directory / f"{name}.sock"), str(os.getpid()), user),
                ]
            )
        except PodmanError as error:
            if "executable file" in str(error):
                raise PodmanError(f"{error}; {_NEEDS_PYTHON}") from None
            raise
        return self._attach_when_ready(name)

    def remove(self) -> None:
        """Remove all containers that were started for the run on this node, or raise ``PodmanError``."""
        if notes := list(self._directory.glob("*.name")):
            self._podman.remove([note.stem for note in notes])
        for note in notes:
            note.with_suffix(".sock").unlink(missing_ok=True)
            note.unlink()

    def _attach_when_ready(self, name: str) -> Container:
        began_s = asked_s = time.monotonic()
        while (container := self.attach()) is None:
            if time.monotonic() - began_s >= READY_TIMEOUT_S:
                raise PodmanError(f"the container was not ready within {READY_TIMEOUT_S:g} s")
            if time.monotonic() - asked_s >= ASK_PODMAN_EVERY_S:
                if not self._podman.is_running(name):
                    raise PodmanError(f"the container ended at once; {_NEEDS_PYTHON}")
                asked_s = time.monotonic()
            time.sleep(POLL_S)
        return container


def remove_containers(run_dir: Path) -> None:
    """Remove the containers of a run that has ended. Podman is only called if the run had one."""
    try:
        RunContainers(run_dir, Podman()).remove()
    except PodmanError as error:
        _log.warning("the containers of run %s cannot be removed: %s", run_dir.name, error)
