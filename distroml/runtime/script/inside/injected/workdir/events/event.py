"""An operation of a script on a file, and the kinds that there are."""

from __future__ import annotations

import io
import os

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

READ, WRITE = "read", "write"
"""A file is opened. ``WRITE`` is any opening that may change it, and ``flags`` says how."""
SAVE, LOAD = "save", "load"
"""A library serializes state, perhaps in native code. The path is empty for a file object or a buffer."""
TRUNCATE, REMOVE, RENAME, LINK = "truncate", "remove", "rename", "link"
MKDIR, RMDIR, LIST = "mkdir", "rmdir", "list"
REMOVE_TREE, COPY_TREE = "remove-tree", "copy-tree"
"""``shutil`` begins on a folder. The events of its single files follow."""
TOUCH = "touch"
"""A file gets the times and the mode of another."""
COMMAND = "command"
"""A program is started. ``given`` is its shell line or its words, and the path is the folder in which it runs."""
CHANGES = (WRITE, SAVE, TRUNCATE, REMOVE, RENAME, LINK, MKDIR, RMDIR, REMOVE_TREE, COMMAND)
KINDS = (READ, LOAD, LIST, COPY_TREE, TOUCH, *CHANGES)


class Event:
    """One operation on a file.

    Args:
        given: the argument that names the file, as the script has passed it.
        path: the absolute path, with its links and ``..`` unresolved. For a rename, link or copy it is the new name.
    """

    source = ""
    """The absolute path that a rename, hard link or copy starts from."""
    flags = 0
    """The flags of ``os.open``, for a ``READ``, ``WRITE`` or ``SAVE``."""
    mode = ""
    """The mode, if the call is one of ``open``. Its result is then a file object."""
    length = 0
    """The size to which a ``TRUNCATE`` cuts the file."""
    is_save = False
    """Whether the library that opens the file shows that it holds state, whatever its name."""
    name = ""
    """The function that the script has called, such as ``os.remove``."""
    function: Callable[..., Any]
    """The function that will be called. A policy that steers may replace it."""
    instead: Any = None
    """What a policy that steers passes as the first argument, in place of the script's."""
    error: OSError | None = None
    """The error with which a policy that steers refuses the call."""
    is_void = False
    """Whether a policy that steers lets the call return None without effect. No later policy sees the event."""
    result: Any = None
    _resolved = "", ""

    def __init__(self, kind: str, given: Any, path: str) -> None:
        self.kind, self.given, self.path = kind, given, path

    @property
    def real(self) -> str:
        """The path with all links resolved. That costs a system call for each of its parts, so policies share the result."""
        if self._resolved[0] is not self.path:
            self._resolved = self.path, os.path.realpath(self.path)
        return self._resolved[1]


def status_of(file: Any) -> os.stat_result | None:
    """Return the status of a path or an open file, or None for anything else, without calling a method of the script's.

    Even ``fileno`` can have an effect: it moves a spooled file to the disk, and raises for a member of an archive.
    """
    try:
        if isinstance(file, (str, bytes, os.PathLike)):
            return os.stat(file)
        descriptor = _descriptor_of(file, depth=2)
        return None if descriptor is None else os.fstat(descriptor)
    except (OSError, ValueError):
        return None


def _descriptor_of(file: Any, depth: int) -> int | None:
    """Return the descriptor of one of Python's own file objects, or of one that ``file`` wraps."""
    if type(file) is io.FileIO:
        return file.fileno()
    if type(file) in (io.BufferedReader, io.BufferedWriter, io.BufferedRandom):
        return _descriptor_of(file.raw, depth)
    try:
        inner = list(object.__getattribute__(file, "__dict__").values()) if depth else []
    except AttributeError:
        return None
    found = (_descriptor_of(value, depth - 1) for value in inner)
    return next((descriptor for descriptor in found if descriptor is not None), None)
