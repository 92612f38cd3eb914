"""Recognition of the files that belong to a save, by their names and first bytes."""

from __future__ import annotations

import contextlib
import glob
import itertools
import os
import re
import shlex
import stat

from .. import callers

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from .events import Event

MAX_CHECKPOINT_FILES = 10_000
LARGE_BYTES = 64 * 1024
"""The size from which a file of an unknown format may hold a model, and not only a note about one."""
_BINARY_STATE = re.compile(rb'PK\x03\x04|\x80[\x02-\x05]|\x93NUMPY|\x89HDF|.{4}\0{4}\{"', re.DOTALL)
"""The beginnings of torch's and NumPy's archives, of pickles, of arrays, and of HDF5 and safetensors files."""
_NEVER = re.compile(r"^/(proc|sys)/|/(__pycache__|torchinductor_[^/]*|\.triton)/|\.te?mp$")
_REMOVES = re.compile(r"\b(rm|mv)\b")
_PARTS_OUTSIDE = 3
"""How many parts of a path outside of the working directory may name it as a save."""

names = callers.load_alone("workspace", "workdir", "detection", "names.py")
formats = callers.load_alone("workspace", "workdir", "detection", "formats.py")
open_for_writing = callers.load_alone("workspace", "external", "open_files.py").open_for_writing
SET_ASIDE: str = names.SET_ASIDE


class SaveFiles:
    """The rules for a script in the working directory ``folder``. All paths are absolute."""

    def __init__(self, folder: str, private: str) -> None:
        self._folder, self._private = os.path.join(folder, ""), os.path.join(private, "")

    def shown(self, path: str) -> str:
        return path[len(self._folder) :] if path.startswith(self._folder) else path

    def may_be_save(self, path: str) -> bool:
        """Return whether a file is no code, log or cache, without any I/O."""
        if path.startswith(self._private) or callers.is_in_environment(path) or _NEVER.search(path):
            return False
        name = self.name_of(path)
        if names.is_program(name) or names.is_log(name):
            return False
        return bool(names.may_be_save(name) or names.checkpoint_of(name))

    def is_named_like_one(self, path: str) -> bool:
        return bool(names.suggests_state(self.name_of(path)))

    def checkpoint_of(self, path: str) -> str:
        """Return the directory that holds one checkpoint, of which ``path`` is a part, or else ``path`` itself."""
        name, parent = self.name_of(path), os.path.dirname(path)
        if numbered := names.checkpoint_of(name):
            return path[: -len(name)] + str(numbered.path)
        is_distributed = os.path.exists(os.path.join(parent, ".metadata"))
        return parent if is_distributed and parent + os.sep != self._folder else path

    def files_in(self, top: str) -> list[str]:
        """Return the files at or below ``top`` that may belong to a save."""
        paths = (os.path.join(parent, name) for parent, _, files in os.walk(top) for name in files)
        found = itertools.islice(paths, MAX_CHECKPOINT_FILES) if os.path.isdir(top) else [top]
        return list(filter(self.may_be_save, found))

    def name_of(self, path: str) -> str:
        """Return the part of a path that may name it as a save."""
        if path.startswith(self._folder):
            return self.shown(path)
        return os.sep.join(path.split(os.sep)[-_PARTS_OUTSIDE:])


def may_be_data(name: str) -> bool:
    """Return whether a name is not that of a log, a program, a picture or the like."""
    is_other = names.is_log(name) or names.is_program(name)
    return not is_other and bool(names.suggests_state(f"state/{name}"))


def status_of(path: str) -> os.stat_result | None:
    """Return the status of a regular file that is not empty, or None."""
    with contextlib.suppress(OSError):
        status = os.lstat(path)
        return status if stat.S_ISREG(status.st_mode) and status.st_size else None
    return None


def is_binary_state(path: str) -> bool:
    with contextlib.suppress(OSError), open(path, "rb", 0) as file:
        return _BINARY_STATE.match(file.read(16)) is not None
    return False


def is_truncated(path: str, status: os.stat_result) -> bool:
    """Return whether an archive or a safetensors file shows that its save was interrupted."""
    with contextlib.suppress(OSError), open(path, "rb", 0) as file:
        is_whole = formats.is_complete(path, file.fileno(), status.st_size)
        return is_whole is False and is_binary_state(path)
    return False


def unfollowed(path: str) -> str:
    """Resolve all links in a path but the last part, as a removal does."""
    parent, name = os.path.split(path.rstrip(os.sep))
    return path and os.path.normpath(os.path.join(os.path.realpath(parent), name))


def may_remove(command: Event) -> bool:
    return _REMOVES.search(str(command.given)) is not None


def removed_by(command: Event) -> list[str]:
    """Return the existing paths that the ``rm`` or ``mv`` of a command would remove, if it runs one."""
    paths = operands_of(command, ("rm", "mv"))
    return [
        match for path in paths for match in ([path] if os.path.lexists(path) else glob.glob(path))
    ]


def operands_of(command: Event, programs: tuple[str, ...]) -> list[str]:
    """Return the paths and patterns that a command has ``rm`` or ``mv`` remove, as far as those are among the ``programs``."""
    with contextlib.suppress(TypeError, ValueError):  # it is about to be refused
        return _operands(command.given, command.path, programs) if may_remove(command) else []
    return []


def _operands(command: Any, cwd: str, programs: tuple[str, ...]) -> list[str]:
    is_line = isinstance(command, (str, bytes, os.PathLike))
    words = ["-c", os.fsdecode(command)] if is_line else list(map(os.fsdecode, command))
    if "-c" in words[:-1]:
        text = os.path.expandvars(words[words.index("-c") + 1]).replace("\n", ";")
        lexer = shlex.shlex(text, posix=True, punctuation_chars=True)
        lexer.whitespace_split = True
        with contextlib.suppress(ValueError):  # the shell will refuse it too
            words = list(lexer)
    paths: list[str] = []
    for is_operator, group in itertools.groupby(words, lambda word: not word.strip("();<>|&")):
        program, *rest = group
        operands = [os.path.join(cwd, os.path.expanduser(word)) for word in rest if word[:1] != "-"]
        program = "" if is_operator or not operands else os.path.basename(program)
        if program == "cd":
            cwd = operands[0]
        elif program == "mv" and program in programs and os.path.isdir(operands[-1]):
            replaced = [
                os.path.join(operands[-1], os.path.basename(source)) for source in operands[:-1]
            ]
            paths += [*operands[:-1], *replaced]
        elif program in programs:
            paths += operands
    return paths
