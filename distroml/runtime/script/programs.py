"""Starts a worker's script as a process of its own, with its files and its lock."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path

from distroml.errors import InvalidSpec
from distroml.runtime.control.messages import WorkerPlan
from distroml.runtime.script import contract
from distroml.runtime.script.processes import die_with_parent
from distroml.runtime.script.tenancy import Tenancy
from distroml.spec_scripts import command_of


class Folders:
    """Where a run's script works on this node, and what belongs to its workers there."""

    def __init__(self, run_dir: Path, worker: int) -> None:
        self.files = run_dir / "files"
        """The script's working directory; all ranks of this node share it."""
        self.locks = run_dir / "locks"
        self.own = run_dir / "workers" / str(worker)
        """What is this worker's alone."""

    def make(self) -> None:
        for folder in (self.files, self.locks, self.own):
            folder.mkdir(parents=True, exist_ok=True)

    @property
    def error_file(self) -> Path:
        return self.own / "error.json"


class Program:
    """A running script."""

    def __init__(self, pid: int, log_begins: int) -> None:
        self.pid = pid
        self.log_begins = log_begins
        """Size of the log when it started."""
        self.began_s = time.monotonic()
        self._exit_code: int | None = None

    def exit_code(self) -> int | None:
        """As of ``subprocess``; None while it runs."""
        if self._exit_code is None:
            with contextlib.suppress(ChildProcessError):
                pid, status = os.waitpid(self.pid, os.WNOHANG)
                if pid:
                    self._exit_code = os.waitstatus_to_exitcode(status)
        return self._exit_code

    def terminate(self) -> None:
        """Ask it to end in good order."""
        if self.exit_code() is None:
            os.kill(self.pid, signal.SIGTERM)


def start(
    plan: WorkerPlan, folders: Folders, generation: int, told: Mapping[str, str], *, again: bool
) -> Program:
    """Start the script as a rank of a generation.

    Args:
        told: what the ranks are told (``contract``).
        again: whether it has run before and saved something.

    Raises:
        InvalidSpec: there is no such command or file.
        OSError: there is no room for a process.
    """
    words = command_of(plan.spec.script or "")
    if again:
        words += command_of(plan.spec.on_restart)
    command = contract.command(words, sys.executable)
    _check_file(command, folders.files)
    folders.error_file.unlink(missing_ok=True)
    tenancy = Tenancy(folders.locks, str(plan.worker), generation)
    try:
        process = subprocess.Popen(
            command,
            cwd=folders.files,
            env=contract.environment(plan, os.environ, sys.executable, told),
            stdin=subprocess.DEVNULL,
            pass_fds=(tenancy.descriptor,),
            preexec_fn=die_with_parent,  # called from the main thread, which lives as long as this process
        )
    except FileNotFoundError:
        raise InvalidSpec(
            f"script: there is no command '{command[0]}' on node '{plan.node}'.", field="script"
        ) from None
    except PermissionError:
        raise InvalidSpec(
            f"script: '{command[0]}' cannot be run on node '{plan.node}'; make it executable (chmod +x).",
            field="script",
        ) from None
    finally:
        tenancy.hand_over()
    process.returncode = 0  # its end is awaited here, not by the library
    return Program(process.pid, Path(plan.log_path).stat().st_size)


def _check_file(command: list[str], folder: Path) -> None:
    """Python's own message does not say where it looked."""
    first = next((word for word in command[1:] if not word.startswith("-")), "")
    is_python = command[0] == sys.executable and command[1:2] == [first]
    if is_python and first.endswith(".py") and not (folder / first).exists():
        raise InvalidSpec(
            f"script: there is no file '{first}' in the job's folder. Submit it from the directory that has the file, or "
            "name it by a path that all nodes have.",
            field="script",
        )
