"""The hooked functions, and how a call of each becomes an event. A decoder has the parameters of its function."""

from __future__ import annotations

import functools
import os

from .event import (
    COMMAND,
    COPY_TREE,
    LINK,
    LIST,
    LOAD,
    MKDIR,
    READ,
    REMOVE,
    REMOVE_TREE,
    RENAME,
    RMDIR,
    SAVE,
    TOUCH,
    TRUNCATE,
    WRITE,
    Event,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    Function = Callable[..., Any]

WRITING = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
"""The flags of ``os.open`` with which a file may change."""
_REWRITING = os.O_WRONLY | os.O_CREAT | os.O_TRUNC
_FLAGS_OF_LETTERS = {"r": 0, "w": os.O_TRUNC, "a": os.O_APPEND, "x": os.O_EXCL}
_OPENER = 7
"""The position of ``opener`` among the arguments of ``open``."""


def absolute(given: Any, directory: int | None = None) -> str:
    """Return the absolute path that the script has named, or "" for a descriptor or a buffer."""
    try:
        path = given if type(given) is str else os.fsdecode(given)
        if path and path[0] != "/":
            is_relative_to_cwd = directory is None or directory < 0
            folder = os.getcwd() if is_relative_to_cwd else _readlink(f"/proc/self/fd/{directory}")
            path = f"{folder}/{path}" if folder != "/" else f"/{path}"
    except (TypeError, OSError):
        return ""
    return "" if "\0" in path else path


def _opens(file: Any, mode: Any = "r", *more: Any, opener: Any = None, **_: Any) -> Event | None:
    flags = _flags_of(mode)
    # An opener may take the path for anything. Its own ``os.open`` makes the event.
    if opener is not None or any(more[_OPENER - 2 :]):
        return None
    if event := _event(WRITE if flags else READ, file):
        event.flags, event.mode = flags, mode
    return event


@functools.lru_cache(64)
def _flags_of(mode: str) -> int:
    (letter,) = set(mode) & set(_FLAGS_OF_LETTERS)
    if letter == "r":
        return os.O_RDWR if "+" in mode else os.O_RDONLY
    return (os.O_RDWR if "+" in mode else os.O_WRONLY) | os.O_CREAT | _FLAGS_OF_LETTERS[letter]


def _opens_descriptor(path: Any, flags: int, mode: int = 0, *, dir_fd: Any = None) -> Event | None:
    if event := _event(WRITE if flags & WRITING else READ, path, dir_fd):
        event.flags = flags
    return event


def _truncates(path: Any, length: int) -> Event | None:
    if event := _event(TRUNCATE, path):
        event.length = length
    return event


def _touches(kind: str, /, path: Any, *_: Any, dir_fd: Any = None, **__: Any) -> Event | None:
    return _event(kind, path, dir_fd)


def _names(kind: str, /, src: Any, dst: Any, *_: Any, **named: Any) -> Event | None:
    if event := _event(kind, dst, named.get("dst_dir_fd")):
        event.source = absolute(src, named.get("src_dir_fd"))
    return event


def _symlinks(src: Any, dst: Any, *_: Any, dir_fd: Any = None, **__: Any) -> Event | None:
    return _event(LINK, dst, dir_fd)


def _lists(path: Any = None) -> Event | None:
    return _event(LIST, os.curdir if path is None else path)


def _runs_shell(command: Any) -> Event:
    return Event(COMMAND, command, absolute(os.curdir))


def _runs(process: Any, /, args: Any, *_: Any, cwd: Any = None, **__: Any) -> Event | None:
    is_plain = isinstance(args, (str, bytes, os.PathLike, list, tuple))  # not an iterator
    return Event(COMMAND, args, absolute(cwd or os.curdir)) if is_plain else None


def _saves(*arguments: Any, **named: Any) -> Event:
    file = arguments[1] if len(arguments) > 1 else named.get("f", named.get("filename"))
    event = Event(SAVE, file, absolute(file))
    event.flags, event.is_save = _REWRITING, True
    return event


def _loads(*arguments: Any, **named: Any) -> Event:
    file = arguments[0] if arguments else named.get("f", named.get("filename"))
    return Event(LOAD, file, absolute(file))


def _opens_hdf5(name: Any, mode: str, *_: Any, **__: Any) -> Event | None:
    if event := _event(READ if mode == "r" else WRITE, name):
        others = {"r": os.O_RDONLY, "r+": os.O_RDWR, "a": os.O_RDWR | os.O_CREAT, "w": _REWRITING}
        event.flags, event.is_save = others.get(mode, os.O_RDWR | os.O_CREAT | os.O_EXCL), True
    return event


def _event(kind: str, given: Any, directory: int | None = None) -> Event | None:
    path = absolute(given, directory)
    return Event(kind, given, path) if path else None


_SAFETENSORS: dict[str, Function] = {"save_file": _saves, "load_file": _loads}
CALLS: dict[str, dict[str, Function]] = {
    "io": {"open": _opens},
    "os": {
        "open": _opens_descriptor,
        "truncate": _truncates,
        **dict.fromkeys(("remove", "unlink"), functools.partial(_touches, REMOVE)),
        **dict.fromkeys(("rename", "replace"), functools.partial(_names, RENAME)),
        "link": functools.partial(_names, LINK),
        "symlink": _symlinks,
        "mkdir": functools.partial(_touches, MKDIR),
        "rmdir": functools.partial(_touches, RMDIR),
        "system": _runs_shell,
    },
    "shutil": {
        "rmtree": functools.partial(_touches, REMOVE_TREE),
        "copytree": functools.partial(_names, COPY_TREE),
        "copystat": functools.partial(_names, TOUCH),
    },
    "subprocess": {"Popen.__init__": _runs},
    "torch.serialization": {"save": _saves, "load": _loads},
    "torch.jit._script": {"RecursiveScriptModule.save": _saves},
    "safetensors.numpy": _SAFETENSORS,
    "safetensors.torch": _SAFETENSORS,
    "h5py._hl.files": {"make_fid": _opens_hdf5},
}
"""The hooked functions by module, each with its decoder."""
LISTINGS: dict[str, Function] = dict.fromkeys(("listdir", "scandir"), _lists)
"""The functions of ``os`` that are hooked only while a policy needs them."""
UNSAMPLED = (_opens_descriptor, _runs_shell)
"""The decoders of calls whose numbers say what they do, so that calls of one shape are not alike."""
_readlink = os.readlink  # the fence and the sandbox replace it
