"""The launcher's handle for starting its node, and for stopping it with all its descendants."""

from __future__ import annotations

import contextlib
import json
import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

import distroml
from distroml.errors import Unavailable
from distroml.launcher.private_node import directory
from distroml.launcher.private_node.keeper import Keeper
from distroml.security import tickets, tokens

LOOPBACK: Final = "127.0.0.1"
START_TIMEOUT_S: Final = 600.0
"""Timeout for the node to start. Imports from a busy network file system can take minutes."""
STOP_TIMEOUT_S: Final = 45.0
POLL_S, MAX_POLL_S = 0.01, 1.0
"""A slow start is polled less and less often, since it may be short of the CPU that polling takes."""
LOG_TAIL_BYTES: Final = 2000


class PrivateNode:
    """A node subprocess that only the current user can access.

    Construction spawns the process so that it can import its modules early. The node runs once ``start`` is called.
    """

    def __init__(self, environ: Mapping[str, str]) -> None:
        self.directory, self._lock = directory.make()
        self.token_file = self.directory / "token"
        self._ticket = ""
        self._log = (self.directory / "node.log").open("a+b")
        # Bound but not listening, which keeps the kernel from handing the port out as a free one.
        self._port = socket.socket()
        self._port.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._supervisor = subprocess.Popen(
            [sys.executable, "-P", "-m", f"{__package__}.supervisor", self.directory],
            env=_environment(environ),
            cwd="/",  # a cleaner may delete any other
            stdin=subprocess.PIPE,
            stdout=self._log,
            stderr=self._log,
            bufsize=0,
            start_new_session=True,
        )
        directory.remove_abandoned(self.directory.parent)
        self.keeper = Keeper(self.directory)

    @property
    def supervisor_pid(self) -> int:
        return self._supervisor.pid

    @property
    def url(self) -> str:
        return f"http://{LOOPBACK}:{self._port.getsockname()[1]}"

    @property
    def url_with_ticket(self) -> str:
        """The address that opens the job in its user's browser. The API responds below it too."""
        return f"{self.url}/{self._ticket}"

    def start(self, settings: Mapping[str, Any], token: str, port: int = 0) -> None:
        """Start the node with its API at ``port``, or at a free one.

        Raises:
            Unavailable: the port is taken.
        """
        try:
            self._port.bind((LOOPBACK, port))
        except OSError as error:
            raise Unavailable(
                f"--dashboard-port {port} cannot be used: {error.strerror}."
            ) from None
        self.token_file.touch(0o600)
        self.token_file.write_text(f"{token}\n")
        self._ticket = tickets.ticket_of(tokens.hash_of(token))
        self._send(settings)

    def move_to(self, settings: Mapping[str, Any]) -> None:
        """Replace the node by one in another cluster, which keeps its workers and its API's address.

        Return once the old node is gone, so that no later answer of the API is about the old cluster.
        """
        from distroml.runtime.agent.identity import belongs_to  # imported late: few runs get here

        self._send(settings)
        self._await(lambda: belongs_to(self.directory / "node", settings["cluster_id"]))

    def _send(self, settings: Mapping[str, Any]) -> None:
        defaults = {
            "data_dir": self.directory / "node",
            "http": self.url.removeprefix("http://"),
            "admin_token_file": self.token_file,
            "log_level": "warning",
        }
        arguments = [
            f"--{name.replace('_', '-')}" + ("" if value is True else f"={value}")
            for name, value in {**defaults, **settings}.items()
            if value is not False
        ]
        assert self._supervisor.stdin is not None
        with contextlib.suppress(BrokenPipeError):  # ``check`` says why
            self._supervisor.stdin.write(json.dumps(arguments).encode() + b"\n")

    def await_api(self) -> None:
        """Return once the API accepts connections, or raise ``Unavailable``."""
        self._await(self._accepts_connections)

    def _accepts_connections(self) -> bool:
        with contextlib.suppress(OSError), socket.create_connection(self._port.getsockname(), 1):
            return True
        return False

    def _await(self, has_started: Callable[[], bool]) -> None:
        began_s = time.monotonic()
        while (waited_s := time.monotonic() - began_s) < START_TIMEOUT_S:
            self.check()
            if has_started():
                return
            time.sleep(max(POLL_S, min(waited_s / 50, MAX_POLL_S)))
        raise Unavailable(f"this host's node has not started within {START_TIMEOUT_S:.0f} s.")

    def check(self) -> None:
        """Raise ``Unavailable``, quoting the node's log, if the node has exited and will not be restarted."""
        if self._supervisor.poll() is not None:
            self._log.seek(max(0, self._log.seek(0, os.SEEK_END) - LOG_TAIL_BYTES))
            log_tail = self._log.read().decode(errors="replace").strip()
            raise Unavailable(f"this host's node has ended: {log_tail or 'it was killed'}")

    def close(self) -> None:
        """Kill the node, its workers and their scripts, and remove the directory. See ``directory.note_success``."""
        with self._log, self._port, contextlib.ExitStack() as stack:
            stack.callback(os.close, self._lock)
            stack.callback(self.keeper.close)
            self.keeper.stop()
            try:
                self._supervisor.communicate(timeout=STOP_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                self._supervisor.kill()
            # The keeper may have restored what a supervisor removed when its node could not run.
            if self._supervisor.returncode != 0 or os.path.lexists(self.directory):
                directory.remove(self.directory)


def _environment(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the node's environment, without the ``DISTROML_*`` variables meant for other nodes or clusters."""
    inherited = {name: value for name, value in environ.items() if not name.startswith("DISTROML_")}
    path = [
        os.path.abspath(entry)
        for entry in inherited.get("PYTHONPATH", "").split(os.pathsep)
        if entry
    ]
    if Path(distroml.__file__).parent.parent == Path.cwd():  # a clone that may not be installed
        path.append(os.getcwd())
    return inherited | {"PYTHONPATH": os.pathsep.join(path)}
