"""Runs installers for a folder of the cache. Packages are installed with uv where the node has it, else with pip."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
from collections import deque
from collections.abc import Callable, Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import IO, Final

from distroml.runtime.control.masking import OWN_SECRETS
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.workspace.environments.failures import UnmetRequirement, diagnose
from distroml.runtime.workspace.environments.interpreters import probe

Explain = Callable[[str, int], UnmetRequirement]
"""A callback that turns a failed program's output and exit code into an error."""

SOURCES: Final = "sources"
KEPT_LINES = 400
"""Trailing lines of an installer's output that are searched for the cause of a failure."""
_PLAIN: Final = {
    "NO_COLOR": "1",
    "PYTHONUNBUFFERED": "1",
    "GIT_TERMINAL_PROMPT": "0",
    "PIP_NO_INPUT": "1",
    "PIP_USER": "0",
    "PIP_PROGRESS_BAR": "off",
    "PIP_DISABLE_PIP_VERSION_CHECK": "1",
}
_ISOLATED: Final = {"PYTHONPATH": "", "PYTHONNOUSERSITE": "1"}
_ELSEWHERE: Final = ("PIP_TARGET", "PIP_PREFIX", "PIP_ROOT", "PIP_PYTHON", "UV_SYSTEM_PYTHON")
"""Variables that are removed because they would install packages outside the environment."""


def find_uv() -> str | None:
    """Find uv among the commands of the node's packages, or on its ``PATH``."""
    return shutil.which("uv", path=sysconfig.get_path("scripts")) or shutil.which("uv")


class Installer:
    """Runs the installer programs that populate one cache folder.

    Args:
        lock: the descriptor of the folder's lock, which the programs inherit.
        pause: called between polls of a program; if it raises, the program is killed.
    """

    def __init__(
        self, folder: Path, variables: Mapping[str, str], lock: int, pause: Callable[[], None]
    ) -> None:
        self.folder, self._lock, self._pause = folder, lock, pause
        self.variables = _for_installers(variables)
        self.sources = folder / SOURCES
        """The programs' working directory, with a copy of the parts of the job's code that they need."""
        self.sources.mkdir(parents=True)
        self.uv = find_uv()

    def write_list(self, name: str, lines: list[str]) -> str:
        """Write ``lines`` to a requirements or constraints file, and return its path.

        The path is relative to the installers' working directory, because uv splits some paths at spaces.
        """
        (self.folder / name).write_text("\n".join(lines) + "\n", encoding="utf-8")
        return f"../{name}"

    def create_venv(self, python: Path | str, *options: str) -> None:
        """Turn the cache folder into an empty virtual environment for the interpreter ``python``."""
        self.call(python, "-I", "-m", "venv", "--without-pip", *options, self.folder)

    def install(self, python: Path | str, *what: str, explain: Explain = diagnose) -> None:
        """Run ``pip install`` with these arguments for an interpreter."""
        if self.uv is not None:
            command = [self.uv, "pip", "install", "--python", python, *self.uv_options()]
        else:
            command = [*self._pip_for(python), "install", "--no-warn-script-location"]
        self.call(*command, *what, explain=explain)

    def uv_options(self) -> list[str]:
        """Return ``--no-index`` if ``PIP_NO_INDEX`` is enabled, since uv has no equivalent variable."""
        offline = self.variables.get("PIP_NO_INDEX", "").lower() in ("1", "true", "yes", "on")
        return ["--no-index"] if offline else []

    def _pip_for(self, python: Path | str) -> list[Path | str]:
        """Return the command that runs pip for ``python``: its own pip, or else the node's.

        If neither exists, pip is bootstrapped, but only into an environment inside this folder.
        """
        own = [python, "-Iu", "-m", "pip"]
        if "pip" in probe(str(python), self.variables | _ISOLATED).packages:
            return own
        if find_spec("pip") is not None:
            return [sys.executable, "-Pu", "-m", "pip", "--python", python]
        if not Path(python).is_relative_to(self.folder):
            raise UnmetRequirement(
                "needs uv or pip, which are missing on the node. Install one of them there"
            )
        self.call(python, "-I", "-m", "ensurepip")
        return own

    def call(
        self, *command: Path | str, cwd: Path | None = None, explain: Explain = diagnose
    ) -> None:
        """Run a program, with its output in the job's log.

        Raises:
            UnmetRequirement: it failed, for the reason that ``explain`` gives.
        """
        last: deque[str] = deque(maxlen=KEPT_LINES)
        path = self.folder / "output"
        with path.open("ab") as written, path.open("rb") as output:
            path.unlink()  # it may show secrets
            process = subprocess.Popen(
                command,
                cwd=cwd or self.sources,
                env=self.variables,
                stdin=subprocess.DEVNULL,
                stdout=written,
                stderr=written,
                pass_fds=(self._lock,),
            )
            try:
                while process.poll() is None:
                    self._pause()
                    last += _pass_on(output, ended=False)
            finally:
                process.kill()
                process.wait()
                last += _pass_on(output, ended=True)
        if process.returncode:
            raise explain("".join(last), process.returncode)


def _pass_on(output: IO[bytes], *, ended: bool) -> list[str]:
    """Log an installer's new complete output lines with secrets masked, and return them."""
    lines = output.readlines()
    if lines and not ended and not lines[-1].endswith(b"\n"):
        output.seek(-len(lines.pop()), os.SEEK_CUR)
    texts = [OWN_SECRETS.text(line.decode(errors="replace")) for line in lines]
    for text in texts:
        say(text)
    return texts


def _for_installers(variables: Mapping[str, str]) -> dict[str, str]:
    """Return the environment variables for installers.

    pip's index settings are also applied to uv, because a job cannot know which of the two a node has.
    """
    environ = {name: value for name, value in variables.items() if name not in _ELSEWHERE}
    for name, separator in (("INDEX_URL", " "), ("EXTRA_INDEX_URL", " "), ("FIND_LINKS", ",")):
        if places := environ.get(f"PIP_{name}", "").split():
            environ.setdefault(f"UV_{name}", separator.join(places))
    return environ | _PLAIN
