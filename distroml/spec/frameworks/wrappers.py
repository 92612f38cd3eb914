"""Stripping and reapplying a command's variables and wrappers, as in ``A=1 nice uv run torchrun``."""

from __future__ import annotations

import posixpath
import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

SHELLS: Final = frozenset({"bash", "sh", "zsh"})
MAX_WRAPPERS: Final = 16
ASSIGNMENT: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*=")
_SHELL_WORD: Final = re.compile(r"""(?:[^\s'"\\;&|<>()`#]|\\.|'[^']*'|"[^"\\`]*")++""")
_EXPANDS: Final = re.compile(r"[$*?~{\[]")
_VARIES: Final = re.compile(r"\$([($]|\{?(RANDOM|BASHPID|EPOCH))")
"""Pattern for shell expansions that would have a different value on each rank."""


class _Wrapper(NamedTuple):
    flags: str = ""
    """A pattern for the options that take no value. All others are taken to have one."""
    operands: int = 0
    """The number of positional arguments between the wrapper's options and the command."""
    obstacles: str = ""
    """A pattern for the options that prevent running the wrapper once per rank."""


_CONDA: Final = _Wrapper("-[vs]+|--(no-capture-output|live-stream|verbose|dev)", 0, "--clean-env")
_WRAPPERS: Final = {
    "env": _Wrapper("-v", 0, "-|-[iSuC].*|--(ignore-environment|split-string|unset|chdir).*"),
    "exec": _Wrapper(obstacles="-.*"),
    "nice": _Wrapper(r"--?\d+"),
    "ionice": _Wrapper("-t|--ignore"),
    "nohup": _Wrapper(),
    "stdbuf": _Wrapper(),
    "timeout": _Wrapper("-[vfp]|--(foreground|preserve-status|verbose)", 1),
    "taskset": _Wrapper("-[ac]+|--(all-tasks|cpu-list)", 1),
    "numactl": _Wrapper("-[abl]|--(all|balancing|localalloc)"),
    "uv run": _Wrapper(
        "-[qvnU]+|--(no-(?!extra|group|.*-package).*|all-.*|frozen|locked|active|offline|isolated|dev|only-dev|exact|quiet|verbose)"
    ),
    "poetry run": _Wrapper("-[qvn]+|--(quiet|verbose|no-.*)"),
    "pdm run": _Wrapper("-[qv]+"),
    "pipenv run": _Wrapper(),
    "pixi run": _Wrapper("-[qv]+|--(frozen|locked|no-.*)", 0, "--clean-env"),
    "conda run": _CONDA,
    "mamba run": _CONDA,
    "micromamba run": _CONDA,
    "srun": _Wrapper(
        "-[luvKkOQs]+|--(label|unbuffered|verbose|quiet|exclusive|overlap|exact|pty|kill-on-bad-exit|no-kill)",
        0,
        "-D.*|--(container.*|chdir.*|export(?!=ALL$).*|task-prolog.*)",
    ),
}


@dataclass
class Wrapped:
    """A command, separated from the variable assignments and wrapper programs that preceded it."""

    command: list[str]
    variables: dict[str, str] = field(default_factory=dict)
    """The variables that ``env`` or a shell assignment sets."""
    prefix: list[str] = field(default_factory=list)
    """The wrappers that each rank is to be started with."""
    srun: list[str] = field(default_factory=list)
    """The ``srun`` call with its options, which is dropped because the cluster places the ranks."""
    shell: str = ""
    """The shell that reads the command, if any."""
    sources: list[str] = field(default_factory=list)
    """The command's trailing arguments as written for the shell, with their quotes."""

    def around(self, start: Sequence[str], arguments: Sequence[str]) -> list[str]:
        """Return a rank's command inside the same wrappers as the original command.

        The shell is retained only if an argument needs expansion.

        Args:
            start: the rank's command up to the script's arguments.
            arguments: the script's arguments, which are the last items of ``command``.
        """
        sources = self.sources[len(self.sources) - len(arguments) :]
        if not any(map(_EXPANDS.search, sources)):
            return [*self.prefix, *start, *arguments]
        return [*self.prefix, self.shell, "-c", " ".join(["exec", shlex.join(start), *sources])]

    def expands(self, word: str) -> bool:
        """Return whether the shell may turn a word into something else."""
        return bool(self.shell and _EXPANDS.search(word))


def unwrapped(words: Sequence[str]) -> Wrapped:
    """Strip the known wrappers from a command, stopping at the first unknown program."""
    wrapped = Wrapped(list(words))
    for _ in range(MAX_WRAPPERS):
        if not (_take_shell(wrapped) or _take_wrapper(wrapped)):
            break
    return wrapped


def _take_shell(wrapped: Wrapped) -> bool:
    """Strip ``bash -c`` if its argument is a single command without redirections, and return whether it was stripped."""
    match wrapped.command:
        case [shell, options, text] if posixpath.basename(shell) in SHELLS and not wrapped.shell:
            text = re.sub(r"(?<=\s)\\\n", "", text).strip()
            if not re.fullmatch("-[eux]*c", options) or _SHELL_WORD.sub("", text).strip(" \t"):
                return False
            if _VARIES.search(text):
                return False
            wrapped.shell, wrapped.sources = shell, _SHELL_WORD.findall(text)
            wrapped.command = shlex.split(text)
            _take_variables(wrapped)
            return True
    return False


def _take_variables(wrapped: Wrapped) -> None:
    while wrapped.command and ASSIGNMENT.match(word := wrapped.command[0]):
        name, _, value = word.partition("=")
        if name == "PATH":  # it chooses the launcher, and with that the interpreter
            return
        # A shell expands a command's words before its assignments take effect.
        if wrapped.expands(word) or re.search(rf"\${{?{name}\b", " ".join(wrapped.sources)):
            return
        wrapped.variables[name] = value
        del wrapped.command[0]


def _take_wrapper(wrapped: Wrapped) -> bool:
    words = wrapped.command
    program = posixpath.basename(words[0]) if words else ""
    name = program if program in _WRAPPERS else " ".join([program, *words[1:2]])
    if (wrapper := _WRAPPERS.get(name)) is None:
        return False
    at = len(name.split())
    while at < len(words) and (word := words[at]).startswith("-"):
        at += 1
        if word == "--":
            break
        if re.fullmatch(wrapper.obstacles, word):
            return False
        has_value = "=" in word if word.startswith("--") else len(word) > 2
        at += not (has_value or re.fullmatch(wrapper.flags, word))
    own, rest = words[: at + wrapper.operands], words[at + wrapper.operands :]
    if any(map(wrapped.expands, own)):
        return False
    wrapped.command = rest
    if name == "env":
        _take_variables(wrapped)
    elif name == "srun":
        wrapped.srun = own
    elif name != "exec":
        wrapped.prefix += own
    return True
