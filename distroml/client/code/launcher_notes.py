"""Warnings about launchers that are not translated into job fields, such as torchrun in a shell script."""

from __future__ import annotations

import contextlib
import posixpath
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from distroml.client import accelerate_config
from distroml.client.code.package import Package
from distroml.spec.frameworks.launchers import launcher_name
from distroml.spec.frameworks.training_tools import TRL_SCRIPTS
from distroml.spec.frameworks.wrappers import SHELLS, unwrapped
from distroml.spec.scripts import command_of

MAX_READ_BYTES: Final = 256 * 1024
_COMMENT: Final = re.compile(r"(?<!\S)#.*")
_LAUNCHER: Final = re.compile(
    r"(?<![\w.-])(torchrun|distroml-run|torch\.distributed\.(run|launch)|accelerate launch|deepspeed(?= +(-|\S+\.py)))(?![\w./-])"
)
_TRL: Final = re.compile(rf"(?<![\w.-])trl +({'|'.join(sorted(TRL_SCRIPTS))})\b")
_MAKEFILES: Final = ("GNUmakefile", "makefile", "Makefile")


def notes_on(
    typed: Sequence[str],
    document: Mapping[str, Any],
    package: Package | None,
    environ: Mapping[str, str],
) -> list[str]:
    """Return warnings about launchers in a submitted command.

    ``typed`` is the original command, and ``document`` the specification that ``without_launcher`` derived from it.
    """
    words, variables = command_of(document["script"]), document.get("env", {})
    if launcher_name(words):  # the launcher was kept, and another note explains why
        return _unsent(variables, environ)
    if launcher_name(typed) == "accelerate launch" or (
        _TRL.search(" ".join(typed)) and not _TRL.search(document["script"])
    ):
        return accelerate_config.notes_on(accelerate_config.default_file(), variables)
    wrapped = unwrapped(words)
    workers = document.get("resources", {}).get("workers", 1)
    for source, text in _texts(wrapped.command, package):
        if match := _LAUNCHER.search(_COMMENT.sub("", text)):
            return [_on_hidden(source, match[0], workers), *_unsent(variables, environ)]
        if workers != 1 and (match := _TRL.search(_COMMENT.sub("", text))):
            return [
                f"{source} names {match[0]}, which would start ranks of its own on each of the {workers} workers. Write "
                f"'python -m trl.scripts.{match[1]}' in its place, without a launcher's options, or give --workers 1."
            ]
    program = "srun" if wrapped.srun else posixpath.basename(words[0])
    if program in ("srun", "mpirun", "mpiexec"):
        return [
            f"Each worker runs {program} with all of its tasks. To make each task a rank, leave {program} out and give --workers."
        ]
    return []


def _on_hidden(source: str, launcher: str, workers: int) -> str:
    if workers == 1:
        return (
            f"{source} names {launcher}, whose ranks would all run within the job's one worker. Submit the line of {launcher} "
            "itself to give each a slot and a standby process."
        )
    return (
        f"{source} names {launcher}, and each of the {workers} workers runs it. Unless the job's log says that they share its "
        f"ranks, each starts all of them. Then submit the line of {launcher} itself, or give --workers 1."
    )


def _unsent(variables: Mapping[str, Any], environ: Mapping[str, str]) -> list[str]:
    """Return a warning if the shell has ``PET_*`` launcher variables that the job does not receive."""
    names = sorted(name for name in environ if name.startswith("PET_") and name not in variables)
    options = " ".join(f"--env {name}" for name in names)
    return [f"The launcher does not get this shell's variables unless you add {options}."] * bool(
        names
    )


def _texts(words: Sequence[str], package: Package | None) -> Iterator[tuple[str, str]]:
    """Yield the command, and the shipped shell scripts or makefiles that it runs, each with its name."""
    yield "The command", " ".join(words)
    if package is None or not words:
        return
    program, files = posixpath.basename(words[0]), words[:1]
    if program == "make":
        files = [*words[1:], *_MAKEFILES]
    elif program in SHELLS:
        files = [*words[1:], *" ".join(words[1:]).split()]
    for path in map(posixpath.normpath, files):
        if package.has(path) and not path.endswith(".py"):
            with contextlib.suppress(OSError), (package.root / path).open("rb") as file:
                yield path, file.read(MAX_READ_BYTES).decode(errors="replace")
