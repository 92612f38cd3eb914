"""Running the subprocess that computes a replay, and reading its results."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from distroml.common.decoders import decode_json
from distroml.common.missing_packages import (
    FOR_FRAMEWORKS,
    FOR_TRAINING,
    install_hint,
    lack_of,
)
from distroml.errors import ConfigError, Conflict, DistroMLError, InvalidDataset, all_kinds

MODULE = "distroml.runtime.worker.replay"
STDERR = 2
INTERRUPTED_EXIT = 130
_CREDENTIALS = ("DISTROML_TOKEN", "DISTROML_TOKEN_FILE", "DISTROML_CREDENTIALS_FILE")


def check_machine(framework: str) -> None:
    """Raise ``ConfigError`` if this machine cannot replay a job of ``framework``. Call it before downloading anything."""
    if sys.platform != "linux":
        raise ConfigError("A replay computes as a worker does, and so needs Linux.")
    if missing := sorted(name for name in FOR_TRAINING if find_spec(name) is None):
        raise ConfigError(
            f"A replay computes on this machine, which lacks {', '.join(missing)}: pip install . in DistroML's repository"
        )
    if missing := [name for name in FOR_FRAMEWORKS.get(framework, ()) if find_spec(name) is None]:
        raise ConfigError(lack_of(framework, missing, "this machine"))


def report(directory: Path, secrets: Mapping[str, str], entrypoint: str | None) -> dict[str, Any]:
    """Run the replay prepared in ``directory`` and return its report. The job's own output goes to standard error."""
    code = _run([str(directory)], secrets, stdin=subprocess.DEVNULL, stdout=STDERR)
    if (directory / "problem.json").exists():
        problem = decode_json((directory / "problem.json").read_bytes())
        raise _error(problem["slug"], problem["detail"], entrypoint)
    if not (directory / "report.json").exists():
        how = f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"
        hint = " It holds the state of all workers, so memory may have run out."
        raise Conflict(f"The replay's process {how}.{hint * (code == -signal.SIGKILL)}")
    document: dict[str, Any] = decode_json((directory / "report.json").read_bytes())
    return document


def debug(directory: Path, secrets: Mapping[str, str], *, on_stderr: bool) -> None:
    """Run the replay again up to the problem that ``report`` found, and open pdb on this terminal."""
    before = signal.signal(signal.SIGINT, lambda *_: None)  # Ctrl-C is the debugger's
    try:
        _run([str(directory), "pdb"], secrets, stdin=None, stdout=STDERR if on_stderr else None)
    finally:
        signal.signal(signal.SIGINT, before)


def _run(
    arguments: list[str], secrets: Mapping[str, str], *, stdin: int | None, stdout: int | None
) -> int:
    # -P: a file in the working directory must not stand in for a module.
    command = [sys.executable, "-P", "-m", MODULE, *arguments]
    environ = {"OMP_NUM_THREADS": "1", **os.environ, **secrets}
    if environ.get("PYTHONHASHSEED", "") in ("", "random"):
        environ["PYTHONHASHSEED"] = "0"  # as on a node
    for name in _CREDENTIALS:
        environ.pop(name, None)
    code = subprocess.run(command, env=environ, stdin=stdin, stdout=stdout).returncode
    if code in (INTERRUPTED_EXIT, -signal.SIGINT):
        raise KeyboardInterrupt
    return code


def _error(slug: str, detail: str, entrypoint: str | None) -> DistroMLError:
    if slug == "missing-module":
        if f"{(entrypoint or '').partition(':')[0]}.".startswith(f"{detail}."):
            return ConfigError(
                f"The module of the job's entrypoint '{entrypoint}' is not on this machine's Python path. Name the directory that "
                "has it with --code DIRECTORY, or install it."
            )
        return ConfigError(
            f"The job imports '{detail}', which {sys.executable} lacks. Install it in the version that the nodes have{install_hint(detail)}."
        )
    kind = next((candidate for candidate in all_kinds() if candidate.slug == slug), DistroMLError)
    if issubclass(kind, InvalidDataset):
        detail += " If a registered dataset's files are elsewhere on this machine, add --dataset NAME=PATH."
    return (Conflict if kind is DistroMLError else kind)(detail)
