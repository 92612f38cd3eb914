"""Runs Podman commands with timeouts, always with the node's environment variables and never a job's."""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import IO, NamedTuple

import msgspec
from msgspec import Struct

from distroml.common.decoders import decode_json
from distroml.common.host import limits
from distroml.model.nodes.inventory import PODMAN
from distroml.runtime.control.worker_side.console import say

COMMAND_TIMEOUT_S = 300.0
"""Timeout for Podman commands. It is long because they wait for locks while another image is unpacked."""
PULL_TIMEOUT_S = 1800.0
REPORT_EVERY_S = 60.0
POLL_S = 0.1
MAX_OUTPUT_BYTES = 4 * 1024 * 1024
MAX_ERROR_CHARS = 600
PR_SET_PDEATHSIG, PR_SET_CHILD_SUBREAPER, PR_GET_CHILD_SUBREAPER = 1, 36, 37

_libc = ctypes.CDLL(None)  # prctl is looked up on use: voters import this module on macOS too


class PodmanError(Exception):
    """A Podman command failed. The message is Podman's own, if it printed one."""


class ImageConfig(Struct, frozen=True, rename="pascal"):
    """The ``USER`` and ``ENV`` settings of an image."""

    user: str = ""
    env: tuple[str, ...] = ()


class Image(Struct, frozen=True, rename="pascal"):
    """An image in this node's storage, as ``podman image inspect`` describes it."""

    id: str
    digest: str = ""
    created: str | None = None
    repo_tags: tuple[str, ...] | None = None
    config: ImageConfig = ImageConfig()


class Podman(NamedTuple):
    """A client for the node's Podman. Methods block, and raise ``PodmanError`` on failure."""

    check: Callable[[], None] = lambda: None
    """Called periodically while a command runs; if it raises, the command is killed."""
    cgroups: tuple[str, ...] = ()
    """The calling worker's cgroups. Podman leaves them, because images and containers serve other workers too."""

    def find(self, name: str) -> Image | None:
        """Return the image with this name or id, or None if it is not on the node."""
        try:
            described = self._call(["image", "inspect", name])
        except PodmanError as error:
            if "image not known" in str(error):
                return None
            raise
        try:
            return decode_json(described, type=tuple[Image])[0]
        except msgspec.DecodeError as error:
            raise PodmanError(f"its description of the image cannot be read: {error}") from None

    def pull(self, name: str) -> None:
        """Pull an image from its registry, and write the progress to the job's log."""
        say(f"image: pulling {name}")
        # Without the transport, Podman would read a name such as oci:x as a directory.
        self._call(["pull", f"docker://{name}"], timeout_s=PULL_TIMEOUT_S, is_pull=True)

    def start(self, arguments: Sequence[str]) -> None:
        """Start a container. ``check`` cannot abort this, since a half-created container does not remove itself."""

        def show_life() -> None:
            with contextlib.suppress(Exception):
                self.check()

        self._replace(check=show_life)._call(["run", *arguments])

    def is_running(self, container: str) -> bool:
        return bool(self._call(["ps", "--quiet", f"--filter=name={container}"]).strip())

    def remove(self, containers: Sequence[str]) -> None:
        """Kill and remove containers, ignoring those that do not exist."""
        self._call(["rm", "--force", "--ignore", "--time=0", *containers])

    def _call(
        self, words: list[str], *, timeout_s: float = COMMAND_TIMEOUT_S, is_pull: bool = False
    ) -> bytes:
        def detach() -> None:
            limits.leave(map(Path, self.cgroups))
            if is_pull:
                _libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)

        # Files instead of pipes: Podman's daemons may keep them open.
        with (
            tempfile.TemporaryFile() as output,
            tempfile.TemporaryFile() as errors,
            _not_adopting(),
        ):
            try:
                process = subprocess.Popen(
                    [PODMAN, *words],
                    cwd="/",
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=errors,
                    start_new_session=True,
                    preexec_fn=detach if is_pull or self.cgroups else None,
                )
            except OSError as error:
                raise PodmanError(f"{PODMAN} cannot be run: {error.strerror}") from None
            if not self._wait(process, timeout_s, _PullLog(errors) if is_pull else None):
                raise PodmanError(f"'podman {words[0]}' did not finish within {timeout_s:g} s")
            if process.returncode:
                raise PodmanError(_error_in(_read(errors)) or f"exit code {process.returncode}")
            return _read(output)

    def _wait(
        self, process: subprocess.Popen[bytes], timeout_s: float, log: _PullLog | None
    ) -> bool:
        """Wait for a process and return True, or kill it and return False after ``timeout_s``."""
        deadline_s = time.monotonic() + timeout_s
        try:
            while process.returncode is None and time.monotonic() < deadline_s:
                self.check()
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(POLL_S)
                if log is not None:
                    log.update()
            return process.returncode is not None
        finally:
            if process.returncode is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()


class _PullLog:
    """Forwards the output of an image pull to the job's log, with periodic progress messages."""

    def __init__(self, output: IO[bytes]) -> None:
        self._output, self._offset = output, 0
        self._began_s = self._reported_s = time.monotonic()

    def update(self) -> None:
        lines, end, _ = _read(self._output, self._offset).rpartition(b"\n")
        self._offset += len(lines + end)
        for line in lines.decode(errors="replace").splitlines():
            say(f"image: {line}")
        if time.monotonic() - self._reported_s >= REPORT_EVERY_S:
            self._reported_s = time.monotonic()
            say(f"image: still pulling after {self._reported_s - self._began_s:.0f} s")


@contextlib.contextmanager
def _not_adopting() -> Iterator[None]:
    """Temporarily stop being a subreaper, so that orphaned processes go to the host's init.

    Otherwise a script's worker would adopt Podman's daemons and kill them along with its script.
    """
    adopts = ctypes.c_int()
    _libc.prctl(PR_GET_CHILD_SUBREAPER, ctypes.byref(adopts), 0, 0, 0)
    _libc.prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
    try:
        yield
    finally:
        _libc.prctl(PR_SET_CHILD_SUBREAPER, adopts.value, 0, 0, 0)


def _read(file: IO[bytes], offset: int = 0) -> bytes:
    return os.pread(file.fileno(), MAX_OUTPUT_BYTES - offset, offset)


def _error_in(output: bytes) -> str:
    text = output.decode(errors="replace").rpartition("Error: ")[2]
    return " ".join(text.split())[-MAX_ERROR_CHARS:]
