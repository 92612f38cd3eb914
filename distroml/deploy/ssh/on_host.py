"""The remote side of ``distroml up`` and ``down``, which serves one request from standard input.

This file's source is sent with each request and runs before anything is installed, so it may use only the standard
library of Python 3.8.
"""

from __future__ import annotations

import base64
import contextlib
import fcntl
import hashlib
import http.client
import json
import os
import platform
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

MARK = "distroml-answer:"
"""The prefix that distinguishes the response from the output of login scripts."""
POLL_S = 0.2
READY_POLL_S = 1.0
"""The interval of readiness checks, kept long because the node logs each failed one."""
CONNECT_TIMEOUT_S = 5
STOP_TIMEOUT_S = 60
KILL_TIMEOUT_S = 10
OLDEST_PYTHON = (3, 11)
_FILE_NAMES = {
    "tls_ca": "ca.crt",
    "tls_cert": "node.crt",
    "tls_key": "node.key",
    "admin_token_file": "admin-token",
}
# The host may have any DistroML version, so this uses a module name that all of them provide.
_CHECK = """
import importlib.util, os, sys
from distroml.config.checked import load
from distroml.errors import ConfigError
try:
    config = load(sys.argv[1:], os.environ)
except ConfigError as error:
    sys.exit(error.detail.replace("file " + sys.argv[-1], "--config"))
if config.slots and not importlib.util.find_spec("torch"):
    sys.exit(sys.executable + " has no torch. Install it, or give this host slots=0.")
"""


class HostError(Exception):
    """A failure on one host, with a message that suggests a fix."""


class Node:
    """The directory and process of one node on this host.

    The directory's path includes the node name, since hosts may share a home directory.
    """

    def __init__(self, root: str, cluster: str, name: str) -> None:
        self._root = Path.home() / os.path.expanduser(root)
        self._directory = self._root / "clusters" / cluster / name
        self._pid_file = self._directory / "node.pid"
        self._log = self._directory / "node.log"

    def survey(
        self, authority: str, listen: str, ports: dict[str, int], addresses: list[str]
    ) -> dict[str, Any]:
        """Check that this host can run the node, without changing anything.

        Return the machine's identity, whether the node is running, and whether its directory exists.

        Args:
            authority: the cluster's CA certificate, which an existing node directory must match.
            ports: the ports that must be free at the address ``listen``, by option name.
            addresses: the peer addresses that must resolve on this host.
        """
        if platform.system() != "Linux":
            raise HostError(f"it runs {platform.system()}, and 'distroml up' needs Linux.")
        self._check_authority(authority)
        above = next(path for path in (self._directory, *self._directory.parents) if path.exists())
        if not (above.is_dir() and os.access(above, os.W_OK)):
            raise HostError(f"{above} cannot be written. Name another place with --dir.")
        running = self._pid() is not None
        if not running:
            for option, port in ports.items():
                _check_free(listen, port, option)
        for address in addresses:
            _check_known(address)
        return {"machine": _machine(), "running": running, "known": self._directory.exists()}

    def find_python(self, guesses: list[str] | None) -> str:
        """Return the path of an interpreter that can import DistroML.

        The candidates are the interpreter beside ``distroml-node``, the current one, and the paths in ``guesses``. If
        ``guesses`` is None, only the current interpreter is tried.
        """
        pythons = [sys.executable]
        if guesses is not None:
            path = os.pathsep.join([*os.get_exec_path(), os.path.expanduser("~/.local/bin")])
            program = shutil.which("distroml-node", path=path)
            beside = [str(Path(program).resolve().with_name("python"))] if program else []
            pythons = [*beside, *pythons, *guesses]
        for python in pythons:
            with contextlib.suppress(OSError, HostError):
                _run(python, "-c", "import distroml.errors")
                return python
        raise HostError(
            f"{sys.executable} has no DistroML. Give --install with a checkout or wheel, or --python "
            "with an interpreter that has it."
        )

    def install(
        self,
        id: str,
        file_name: str,
        wheel: str,
        extras: str,
        constraints: str,
        torch_build: str,
        torch_installer: str,
    ) -> str:
        """Install a release if it is missing, and return the path of its interpreter.

        Each release has its own virtual environment, so the files of running nodes do not change.

        Args:
            torch_installer: the source of the program that installs ``torch_build``.
        """
        if sys.version_info < OLDEST_PYTHON:
            raise HostError(f"{sys.executable} is older than 3.11. Name another with --python.")
        kind = f"{sys.implementation.cache_tag}-{platform.machine()}"
        if torch_build:
            kind += "-" + hashlib.sha256(torch_build.encode()).hexdigest()[:8]
        venv = self._root / "releases" / f"{id}-{kind}"
        python, complete = str(venv / "bin" / "python"), venv / ".complete"
        venv.parent.mkdir(parents=True, exist_ok=True)
        with open(f"{venv}.lock", "a") as lock:
            fcntl.lockf(lock, fcntl.LOCK_EX)  # hosts may share this directory
            os.utime(venv.parent)  # invalidate NFS's cache of missing files
            if not complete.exists():
                _run(sys.executable, "-m", "venv", "--clear", str(venv))
                (venv / file_name).write_bytes(base64.b64decode(wheel))
                pins = venv / "constraints.txt"
                pins.write_bytes(constraints.encode())
                if torch_build:
                    _run(python, "-I", "-c", torch_installer, torch_build, str(pins))
                _run(
                    python, "-m", "pip", "install", "-qc", str(pins), f"{venv / file_name}{extras}"
                )
                complete.touch()
        return python

    def check(self, python: str, settings: dict[str, Any], files: dict[str, str]) -> bool:
        """Validate settings with the installed DistroML, and return whether the node already uses them."""
        started = self._directory / "node.toml"
        if self._pid() and started.read_bytes().startswith(_heading(python, settings, files)):
            return True
        with tempfile.TemporaryDirectory() as directory:
            _run(
                python,
                "-c",
                _CHECK,
                "--config",
                _configure(Path(directory), python, settings, files),
            )
        return False

    def start(self, python: str, settings: dict[str, Any], files: dict[str, str]) -> None:
        """Start the node, unless it is running, detached so that it outlives the ssh connection."""
        if self._pid():
            return
        self._directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        config = _configure(self._directory, python, settings, files)
        work = self._directory / "work"
        work.mkdir(exist_ok=True)
        with contextlib.suppress(FileNotFoundError):
            self._log.replace(f"{self._log}.1")
        path = os.pathsep.join([os.path.dirname(python), *os.get_exec_path()])
        with self._log.open("ab") as log, self._pid_file.open("ab") as pid_file:
            subprocess.Popen(
                [python, "-m", "distroml.node", "--config", config],
                cwd=work,
                env={**os.environ, "PATH": path},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                pass_fds=[pid_file.fileno()],
                preexec_fn=lambda: _claim(pid_file.fileno()),
            )

    def wait(self, listen: str, port: int, voters: list[tuple[str, int]], wait_s: float) -> None:
        """Wait until the node is ready. Raise HostError if it exits or ``wait_s`` passes."""
        deadline = time.monotonic() + wait_s
        trust = ssl.create_default_context(cafile=self._directory / "ca.crt")
        while why := _why_not_ready("::1" if ":" in listen else "127.0.0.1", port, trust):
            if not self._pid():
                log_tail = _run("tail", "-n5", str(self._log))
                raise HostError(f"its node has ended. {self._log} ends with:\n{log_tail}")
            if time.monotonic() > deadline:
                raise HostError(f"{why}\n{_unreached(voters)}Its log is {self._log}.")
            time.sleep(READY_POLL_S)

    def stop(self, authority: str, delete: bool) -> bool:
        """Stop the node, optionally delete its directory, and return whether it was running.

        Raise HostError if the node's CA certificate is not ``authority``, since it then belongs to another cluster.
        """
        self._check_authority(authority)
        running = self._pid() is not None
        if not (
            self._end(signal.SIGTERM, STOP_TIMEOUT_S) or self._end(signal.SIGKILL, KILL_TIMEOUT_S)
        ):
            raise HostError(f"process {self._pid()} does not exit. Check the host's disks.")
        if delete and self._directory.exists():
            _run("chmod", "-R", "u+rwX", str(self._directory))  # jobs may leave read-only folders
            shutil.rmtree(self._directory)
        return running

    def _end(self, number: int, timeout_s: float) -> bool:
        """Send a signal to the node, and return whether it exits within ``timeout_s``."""
        deadline = time.monotonic() + timeout_s
        if pid := self._pid():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)
        while self._pid() and time.monotonic() < deadline:
            time.sleep(POLL_S)
        return not self._pid()

    def _pid(self) -> int | None:
        """Return the node's pid, or None if it is not running.

        The pid file is trusted only while the node holds its lock, since pids are reused.
        """
        if not self._pid_file.exists():
            return None
        with self._pid_file.open() as file:
            try:
                fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                return None
            except (BlockingIOError, PermissionError):
                pid, _, machine = file.read().strip().partition("\n")
        if machine != _machine():
            raise HostError(f"another host runs the node in {self._directory}. Stop it there.")
        return int(pid)

    def _check_authority(self, authority: str) -> None:
        own = self._directory / "ca.crt"
        if own.exists() and own.read_text() != authority:
            raise HostError(
                f"{self._directory} belongs to a cluster with other keys. Use the machine that "
                "started it, or another --cluster."
            )


def last_lines(output: bytes, count: int = 10) -> str:
    """Return the last ``count`` lines of a program's output, for use in an error message."""
    return "\n".join(output.decode(errors="replace").strip().splitlines()[-count:])


def _run(*command: str) -> str:
    # Not in the home directory, where Python would take a folder 'distroml' for the package.
    result = subprocess.run(command, cwd="/", stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    if result.returncode:
        raise HostError(
            last_lines(result.stdout) or f"{command[0]} ended with {result.returncode}."
        )
    return last_lines(result.stdout)


def _claim(pid_file: int) -> None:
    """Lock the pid file, and write this process's pid and machine identity to it.

    This runs in the node's process before exec, so no node is ever unrecorded. Workers do not inherit POSIX record
    locks.
    """
    fcntl.lockf(pid_file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    os.ftruncate(pid_file, 0)
    os.write(pid_file, f"{os.getpid()}\n{_machine()}\n".encode())


def _machine() -> str:
    """Return an id for this boot and network namespace, equal for all logins that share ports."""
    boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return f"{boot} {os.readlink('/proc/self/ns/net')}"


def _heading(*inputs: object) -> bytes:
    """Return the first line of ``node.toml``, whose digest of ``inputs`` reveals changed settings."""
    digest = hashlib.sha256(json.dumps(inputs, sort_keys=True).encode()).hexdigest()[:16]
    return f"# Written by 'distroml up' at each start ({digest}).\n".encode()


def _configure(
    directory: Path, python: str, settings: dict[str, Any], files: dict[str, str]
) -> str:
    paths = {
        key: _write(directory / _FILE_NAMES[key], text.encode()) for key, text in files.items()
    }
    whole = {**settings, **paths, "data_dir": str(directory / "data")}
    lines = [f"{json.dumps(key)} = {json.dumps(whole[key], ensure_ascii=False)}\n" for key in whole]
    return _write(
        directory / "node.toml", _heading(python, settings, files) + "".join(lines).encode()
    )


def _write(path: Path, content: bytes) -> str:
    """Write a file atomically with owner-only permissions, and return its path."""
    with tempfile.NamedTemporaryFile(dir=path.parent, delete=False) as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
    os.replace(file.name, path)
    directory = os.open(path.parent, os.O_RDONLY)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)
    return str(path)


def _check_free(listen: str, port: int, option: str) -> None:
    family = socket.AF_INET6 if ":" in listen else socket.AF_INET
    with socket.socket(family) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((listen, port))
        except OSError as error:
            raise HostError(
                f"port {port} cannot be used: {error.strerror}. Free it, or give a new cluster another {option}."
            ) from None


def _check_known(address: str) -> None:
    try:
        socket.getaddrinfo(address, None)
    except (OSError, UnicodeError):
        raise HostError(
            f"the name '{address}' is not known there. Add address=IP to the line of that host."
        ) from None


def _why_not_ready(host: str, port: int, trust: ssl.SSLContext) -> str:
    api = http.client.HTTPSConnection(host, port, timeout=CONNECT_TIMEOUT_S, context=trust)
    try:
        api.request("GET", "/ready")
        response = api.getresponse()
        return "" if response.status == 200 else str(json.load(response)["detail"])
    except (OSError, ValueError, http.client.HTTPException) as error:
        return f"its API does not respond: {error}."
    finally:
        api.close()


def _unreached(voters: list[tuple[str, int]]) -> str:
    for host, port in voters:
        try:
            socket.create_connection((host, port), CONNECT_TIMEOUT_S).close()
        except OSError as error:
            return f"It does not reach port {port} of {host} ({error.strerror or error}): check firewalls and address=.\n"
    return ""


def main() -> None:
    node, action, arguments = json.loads(sys.stdin.buffer.readline())
    try:
        response = {"result": getattr(Node(**node), action)(**arguments)}
    except (HostError, OSError, subprocess.SubprocessError) as error:
        response = {"error": str(error)}
    print(MARK + json.dumps(response))


if __name__ == "__main__":
    main()
