"""The programs that a script may run in the sandbox: those that only report something, and the compilers of torch."""

from __future__ import annotations

import os
import re
import shlex

from .... import callers

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

_REPORTS = {
    *("arch", "cat", "cut", "df", "du", "echo", "free", "getconf", "grep", "head", "id", "ldd"),
    *("ls", "lsb_release", "lscpu", "lspci", "nproc", "ps", "pwd", "tail", "tr", "uname", "wc"),
    *("which", "whoami"),
}
_WITH_OPTIONS = {
    "date": r"(-u|\+.*)",
    "hostname": r"(-[AdfiIs]|--fqdn|--short)",
    "ldconfig": r"-p",
    "nvidia-smi": r"(-[Lqxim]|topo|--list-gpus|--(query[\w-]*|format|id)(=.*)?|[\d,]+)",
    "rocm-smi": r"--(show\w+|json|csv)",
    "stty": r"size",
}
"""The programs that only report something if each of their arguments has this form."""
_WITH_VERSION = re.compile(
    r"(.*-)?(cc|c\+\+|gcc|g\+\+|clang|nvcc|hipcc|ninja|git|ffmpeg|python[\d.]*)"
)
_GIT = {"rev-parse", "rev-list", "log", "show", "diff-index", "ls-files", "merge-base", "name-rev"}
GIT_WITH_INDEX = {"describe", "diff", "status"}
"""The commands of git that refresh the index while they report."""
_GIT_QUERIES = re.compile(
    r"branch( --show-current| -[avr]+)*|remote( -v| get-url \S+)?|config --get \S+|symbolic-ref( --short| -q)* HEAD|version"
)
_COMPILING = (
    *("/torch/_inductor/", "/torch/utils/cpp_extension.py", "/triton/", "/op_builder/"),
    "/cpuinfo/",
)
_DISCARDED_OUTPUT = re.compile(r"\s[12&]?>\s*(/dev/null|&[12])(?=\s|$)")


def commands_of(command: Any) -> list[list[str]]:
    """Return the commands in an argument list or a shell's line. A line that does more than run programs is one word."""
    is_line = isinstance(command, (str, bytes, os.PathLike))
    words = [os.fsdecode(command)] if is_line else list(map(os.fsdecode, command))
    if not is_line and (len(words) != 3 or words[1] != "-c" or not words[0].endswith("sh")):
        return [words]
    text = _DISCARDED_OUTPUT.sub("", words[-1])
    try:
        commands = [shlex.split(part) for part in re.split(r"\|\|?|&&|;", text)]
    except ValueError:
        commands = []
    return (
        commands
        if commands and all(commands) and not re.search(r"[<>`(&\n]", text.replace("&&", ""))
        else [[text + " "]]
    )


def git_command(words: list[str]) -> list[str]:
    """Return the arguments of git from its command on, or nothing for another program."""
    rest = words[1:] if os.path.basename(words[0]) == "git" else []
    while rest[:1] in (["-C"], ["--no-pager"], ["--no-optional-locks"]):
        rest = rest[2 if rest[0] == "-C" else 1 :]
    return rest


def only_reports(words: list[str], *, has_own_index: bool) -> bool:
    """Return whether a command changes nothing. With ``has_own_index``, git works on a copy of its index."""
    program, arguments = os.path.basename(words[0]), words[1:]
    if arguments in (["--version"], ["-V"], ["-version"]) and _WITH_VERSION.fullmatch(program):
        return True
    if git := git_command(words):
        is_known = git[0] in _GIT or (has_own_index and git[0] in GIT_WITH_INDEX)
        writes = any(word.startswith("--output") for word in git)
        return (is_known and not writes) or bool(_GIT_QUERIES.fullmatch(" ".join(git)))
    if program in _WITH_OPTIONS:
        is_enough = bool(arguments) or program != "ldconfig"
        return is_enough and all(re.fullmatch(_WITH_OPTIONS[program], word) for word in arguments)
    return program in _REPORTS


def is_probing() -> bool:
    """Return whether the caller compiles for torch, or is a library that looks at the machine.

    A standby process that does not rehearse lets a library's import run programs too.
    """
    for path in callers.files():
        if any(part in path for part in _COMPILING) and callers.is_library(path):
            return True
        if not callers.is_library(path):
            break
    return callers.is_within("ctypes", "platform", "uuid") or callers.is_importing()


def index_of(folder: str) -> str:
    """Return the path of the index of the git repository around a folder, or ""."""
    while not os.path.exists(git := os.path.join(folder, ".git")):
        if folder == os.path.dirname(folder):
            return ""
        folder = os.path.dirname(folder)
    if os.path.isfile(git):  # a worktree or a submodule
        with open(git) as file:
            git = os.path.join(folder, file.read().partition("gitdir:")[2].strip())
    return os.path.join(git, "index")
