"""Installs what a recipe says into a new environment: with uv where the node has it, else with pip."""

from __future__ import annotations

import os
import shutil
import subprocess
import sysconfig
from collections import deque
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import IO, Final

from distroml.runtime.control.masking import OWN_SECRETS
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.workspace.environments import layering
from distroml.runtime.workspace.environments.failures import Unmet, diagnose
from distroml.runtime.workspace.environments.locked import requirements_of
from distroml.runtime.workspace.environments.recipe import Kind, Recipe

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
    "UV_PYTHON_DOWNLOADS": "never",
}
_ELSEWHERE: Final = ("PIP_TARGET", "PIP_PREFIX", "PIP_ROOT", "PIP_PYTHON", "UV_SYSTEM_PYTHON")
"""These would have packages installed outside of the environment."""


def find_uv() -> str | None:
    """Find uv among the commands of the node's packages, or on its ``PATH``."""
    return shutil.which("uv", path=sysconfig.get_path("scripts")) or shutil.which("uv")


class Installation:
    """The making of one environment.

    Args:
        lock: a descriptor that installers inherit.
        pause: called between two polls of an installer; what it raises ends that.
    """

    def __init__(
        self, folder: Path, variables: Mapping[str, str], lock: int, pause: Callable[[], None]
    ) -> None:
        self._folder, self._lock, self._pause = folder, lock, pause
        self._variables = _for_installers(variables)
        self._python = str(layering.python_of(folder))
        self._sources = folder / "sources"
        self._uv = find_uv()
        self._packages = layering.node_packages()
        self._versions = {name: one.version for name, one in self._packages.items()}

    def run(self, recipe: Recipe) -> None:
        """Make it.

        Raises:
            Unmet: says why that cannot be done.
        """
        layering.create(self._folder)
        recipe.copy_to(self._sources)
        file = self._sources / recipe.file
        match recipe.kind:
            case Kind.REQUIREMENTS:
                self._resolve(f"./{recipe.file}")
            case Kind.PROJECT:
                self._resolve(self._list("requirements.txt", recipe.dependencies))
            case Kind.PYLOCK:
                self._install_locked(file)
            case Kind.UV_LOCK:
                self._install_locked(self._export(file))
        layering.add_commands(self._folder)

    def _resolve(self, requirements: str) -> None:
        held = [f"torch=={self._versions['torch']}"] if "torch" in self._versions else []
        with layering.stand_ins(self._folder, self._packages if self._uv else {}):
            self._install("-r", requirements, "-c", self._list("constraints.txt", held))

    def _install_locked(self, file: Path) -> None:
        lines = requirements_of(file, self._versions)
        self._install("--no-deps", "-r", self._list("requirements.txt", lines))

    def _export(self, uv_lock: Path) -> Path:
        if self._uv is None:
            raise Unmet(
                "needs uv, which is missing on the node. Install it there, or name the file that 'uv export -o pylock.toml' writes"
            )
        exported = uv_lock.with_name("pylock.toml")
        what = ("--frozen", "--no-dev", "--no-emit-project", "--project", str(uv_lock.parent))
        self._call(self._uv, "export", "-q", *what, "--python", self._python, "-o", str(exported))
        return exported

    def _list(self, name: str, lines: list[str]) -> str:
        """Write a file for installers. Its path is relative, because uv splits some paths at
        spaces."""
        (self._folder / name).write_text("\n".join(lines) + "\n", encoding="utf-8")
        return f"../{name}"

    def _install(self, *what: str) -> None:
        if self._uv is not None:
            offline = self._variables.get("PIP_NO_INDEX", "").lower() in ("1", "true", "yes", "on")
            index = ["--no-index"] if offline else []
            self._call(self._uv, "pip", "install", "--python", self._python, *index, *what)
            return
        if "pip" not in self._packages:
            self._call(self._python, "-I", "-m", "ensurepip")
        self._call(self._python, "-Iu", "-m", "pip", "install", "--no-warn-script-location", *what)

    def _call(self, *command: str) -> None:
        """Run an installer, with its output in the job's log."""
        last: deque[str] = deque(maxlen=KEPT_LINES)
        path = self._folder / "output"
        with path.open("ab") as written, path.open("rb") as output:
            path.unlink()  # it may show secrets
            process = subprocess.Popen(
                command,
                cwd=self._sources,
                env=self._variables,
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
            raise diagnose("".join(last), process.returncode, self._versions.get("torch", ""))


def _pass_on(output: IO[bytes], *, ended: bool) -> list[str]:
    """Put the complete lines that are new into the log, and return them."""
    lines = output.readlines()
    if lines and not ended and not lines[-1].endswith(b"\n"):
        output.seek(-len(lines.pop()), os.SEEK_CUR)
    texts = [OWN_SECRETS.text(line.decode(errors="replace")) for line in lines]
    for text in texts:
        say(text)
    return texts


def _for_installers(variables: Mapping[str, str]) -> dict[str, str]:
    """Where pip is told to look for packages, uv looks too: a job cannot know which of them a node has."""
    made = {name: value for name, value in variables.items() if name not in _ELSEWHERE}
    for name, separator in (("INDEX_URL", " "), ("EXTRA_INDEX_URL", " "), ("FIND_LINKS", ",")):
        if places := made.get(f"PIP_{name}", "").split():
            made.setdefault(f"UV_{name}", separator.join(places))
    return made | _PLAIN
