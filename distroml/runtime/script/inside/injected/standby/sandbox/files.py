"""What the functions of ``os`` do in the sandbox: they lead a script's changes to the shadow, and let it see them there."""

from __future__ import annotations

import _thread
import errno
import functools
import os
import posix
import stat
import sys

from ... import callers
from ...line import obstacle
from ...workdir import open_files
from ...workdir.events import WRITING
from ...workdir.undo.recording.hiding import Entries
from ...workdir.undo.versions import MAX_COPIED_BYTES
from .listings import Entry
from .shadow import CannotDivert, copy, failure, make_folders, mode_of

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from .stay import Stay

    Function = Callable[..., Any]

_LOOKUPS = ("stat", "lstat", "access", "readlink", "statvfs", "chdir", "listxattr", "getxattr")
_CREATIONS = ("mkfifo", "mknod")
_ATTRIBUTES = ("chmod", "chown", "lchown", "utime", "setxattr", "removexattr")
_OF_THE_LINK = ("lstat", "readlink", "lchown")
"""The functions that do not follow a link."""


class Files:
    """The replacements. Each gets the function that it replaces, and then that function's arguments."""

    def __init__(self, stay: Stay) -> None:
        self._stay = stay
        arounds: dict[str, Function] = {
            **dict.fromkeys(("remove", "unlink"), functools.partial(self._remove, False)),
            **dict.fromkeys(("rename", "replace"), self._rename),
            "mkdir": functools.partial(self._create, "mkdir"),
            "rmdir": functools.partial(self._remove, True),
            "open": self.open,
            "truncate": self._truncate,
            "link": self._link,
            "symlink": self._symlink,
        }
        self.diversions: dict[str, Function] = {
            f"os.{name}": functools.partial(self.call, around) for name, around in arounds.items()
        }
        """The replacements of the functions whose calls are file events."""

    def install(self) -> None:
        """Replace the other functions, which look at files or set their attributes."""
        arounds: dict[str, Function] = {
            **{name: functools.partial(self._look_up, name) for name in _LOOKUPS},
            **{name: functools.partial(self._create, name) for name in _CREATIONS},
            **{name: functools.partial(self._set_attribute, name) for name in _ATTRIBUTES},
            **dict.fromkeys(("getcwd", "getcwdb"), self._getcwd),
            "listdir": self._listdir,
            "scandir": self._scandir,
        }
        for name, around in arounds.items():
            self._stay.patch(os, name, functools.partial(self.call, around))
        # Python has bound these by name.
        globber = getattr(sys.modules.get("glob"), "_StringGlobber", None)
        for name in ("lstat", "scandir") if sys.version_info[:2] == (3, 13) and globber else ():
            self._stay.patches.replace(globber, name, staticmethod(getattr(os, name)))

    def call(self, around: Function, function: Function, /, *arguments: Any, **named: Any) -> Any:
        """Call a replacement, and name the script's own path in an error."""
        try:
            return around(function, *arguments, **named)
        except OSError as error:
            if arguments and is_path(arguments[0]):
                error.filename = os.fspath(arguments[0])
            if error.filename2 is not None and len(arguments) > 1:
                error.filename2 = os.fspath(arguments[1])
            raise
        except CannotDivert as error:
            self._stay.refuse(error.args[0])

    def resolve(self, given: Any, directory: int | None = None, *, follows: bool = True) -> str:
        """Return the seen path of what the script has named, also in a dated folder that a recovery has merged."""
        if not os.fspath(given):
            raise failure(errno.ENOENT)
        path = self._stay.shadow.resolve(given, directory, follows=follows)
        if (opened := open_files.current) is not None and opened.moved and not mode_of(path):
            return opened.moved.followed(path)
        return path

    def readable(self, given: Any, directory: int | None = None, *, follows: bool = True) -> Any:
        """Return the place on the disk of what the script has named."""
        if not is_path(given) or self._stay.shadow.is_empty:
            return given
        place = self._stay.shadow.locate(self.resolve(given, directory, follows=follows))
        return _like(given, place + os.sep * os.fsdecode(given).endswith(os.sep))

    def writable(self, given: Any, flags: int, directory: int | None = None) -> str:
        """Return the place at which the script may open what it has named with ``flags``."""
        stay = self._stay
        path = self.resolve(given, directory, follows=not flags & (os.O_EXCL | os.O_NOFOLLOW))
        if path == "/dev/tty":
            return os.devnull
        if flags & os.O_TMPFILE == os.O_TMPFILE:
            return (
                path
                if stay.passes(path) or stay.places.is_temporary(path + "/")
                else stay.shadow.top
            )
        # The lock of torch's extensions is a file's existence. After a kill, every later start would wait for it.
        is_baton = flags & os.O_EXCL and os.path.basename(path) == "lock"
        if not is_baton and self._passes(path, is_new=bool(flags & os.O_EXCL)):
            return path
        if path.startswith(("/proc/", "/sys/")):
            raise CannotDivert(obstacle("system-setting", path=path))
        stay.writing_threads.add(_thread.get_ident())
        return stay.shadow.writable(path, flags)

    def open(
        self, function: Function, /, path: Any, flags: int, mode: int = 0o777, *, dir_fd: Any = None
    ) -> int:
        if not flags & WRITING:
            place = self.readable(path, dir_fd, follows=not flags & os.O_NOFOLLOW)
            return posix.open(place, flags, mode, dir_fd=dir_fd)
        with self._stay.lock:
            if not self._stay.is_active:
                return int(function(path, flags, mode, dir_fd=dir_fd))
            return posix.open(self.writable(path, flags, dir_fd), flags, mode)

    def _passes(self, path: str, *, is_new: bool = False) -> bool:
        """Return whether a seen path may really be changed, and then make room for it."""
        stay = self._stay
        is_new = is_new and stay.places.is_temporary(path) and not mode_of(path)
        if is_new and callers.is_within("tempfile"):
            stay.fresh.add(path)
        if not stay.passes(path):
            return False
        parent = os.path.dirname(path)
        if mode_of(parent) or not stay.shadow.mode(parent):
            return True
        if path.endswith(".lock") or "/__pycache__" in path:
            return False  # its folder is the script's own
        make_folders(parent)  # as ~/.cache on a new host
        return True

    def _getcwd(self, function: Function, /) -> Any:
        place = function()
        return _like(place, self._stay.shadow.seen(os.fsdecode(place)))

    def _look_up(
        self, name: str, function: Function, /, path: Any, *more: Any, **named: Any
    ) -> Any:
        follows = name not in _OF_THE_LINK and named.get("follow_symlinks", True)
        place = self.readable(path, named.get("dir_fd"), follows=follows)
        return (function if place is path else getattr(posix, name))(place, *more, **named)

    def _listdir(self, function: Function, /, path: Any = None) -> Any:
        folder = self._changed_folder(path)
        if folder is None:
            return function(os.curdir if path is None else self.readable(path))
        return [_like(path, name) for name in self._names(function, folder)]

    def _scandir(self, function: Function, /, path: Any = None) -> Any:
        folder, shadow = self._changed_folder(path), self._stay.shadow
        is_relative = path is None or (is_path(path) and not os.path.isabs(path))
        if folder is None and is_relative and shadow.holds(posix.getcwd()):
            folder = self.resolve(path or os.curdir)
        if folder is None and (not is_path(path) or shadow.is_empty or mode_of(os.fsdecode(path))):
            return function(path)
        folder = folder or self.resolve(path)  # only a link in the shadow leads there
        start = "" if isinstance(path, int) else os.fsdecode(path or os.curdir)
        return Entries(
            [
                Entry(_like(path, name), _like(path, os.path.join(start, name)), f"{folder}/{name}")
                for name in self._names(os.listdir, folder)
            ]
        )

    def _changed_folder(self, given: Any) -> str | None:
        """Return the seen path of a folder, or None if it has the entries of the real one."""
        if self._stay.shadow.is_empty:
            return None
        if isinstance(given, int):
            folder = self.resolve(os.curdir, given)
        else:
            folder = self.resolve(os.curdir if given is None else given)
        return folder if self._stay.shadow.is_changed(folder) else None

    def _names(self, listdir: Function, folder: str) -> list[str]:
        shadow = self._stay.shadow
        with callers.Unseen():
            names = listdir(shadow.locate(folder))
        return shadow.merged(folder, names)

    def _create(
        self, name: str, function: Function, /, path: Any, *more: Any, **named: Any
    ) -> None:
        with self._stay.lock:
            seen = self.resolve(path, named.pop("dir_fd", None), follows=False)
            is_real = not self._stay.is_active or self._passes(seen, is_new=True)
            getattr(posix, name)(
                seen if is_real else self._stay.shadow.vacant(seen), *more, **named
            )

    def _symlink(
        self, function: Function, /, src: Any, dst: Any, *_: Any, dir_fd: Any = None, **__: Any
    ) -> None:
        with self._stay.lock:
            seen = self.resolve(dst, dir_fd, follows=False)
            is_real = not self._stay.is_active or self._passes(seen)
            posix.symlink(src, seen if is_real else self._stay.shadow.vacant(seen))

    def _set_attribute(
        self, name: str, function: Function, /, path: Any, *more: Any, **named: Any
    ) -> None:
        """Change a file's mode, owner or times. Those of a real folder, link or large file are left as they are."""
        stay, change = self._stay, getattr(posix, name)
        with stay.lock:
            if not (is_path(path) and stay.is_active):
                function(path, *more, **named)
                return
            follows = name not in _OF_THE_LINK and named.get("follow_symlinks", True)
            seen = self.resolve(path, named.pop("dir_fd", None), follows=follows)
            status = posix.lstat(place := stay.shadow.locate(seen))
            is_small = stat.S_ISREG(status.st_mode) and status.st_size <= MAX_COPIED_BYTES
            if stay.shadow.holds(place) or stay.passes(seen):
                change(place, *more, **named)
            elif is_small and posix.access(place, os.W_OK):
                change(stay.shadow.writable(seen, os.O_RDWR), *more, **named)

    def _truncate(self, function: Function, /, path: Any, length: int) -> None:
        with self._stay.lock:
            if is_path(path) and self._stay.is_active:
                posix.truncate(self.writable(path, os.O_APPEND if length else os.O_TRUNC), length)
            else:
                function(path, length)

    def _remove(
        self, is_folder: bool, function: Function, /, path: Any, *, dir_fd: Any = None
    ) -> None:
        stay = self._stay
        with stay.lock:
            seen = self.resolve(path, dir_fd, follows=False)
            if not stay.is_active or (stay.passes(seen) and stay.shadow.locate(seen) == seen):
                (posix.rmdir if is_folder else posix.unlink)(seen)
                stay.fresh.discard(seen)
            else:
                self._check_removal(seen, is_folder)
                stay.shadow.remove(seen)

    def _check_removal(self, path: str, is_folder: bool) -> None:
        """Raise the error with which the removal of a file, or of an empty folder, would fail."""
        if stat.S_ISDIR(posix.lstat(self._stay.shadow.locate(path)).st_mode) != is_folder:
            raise failure(errno.ENOTDIR if is_folder else errno.EISDIR)
        if is_folder and self._names(os.listdir, path):
            raise failure(errno.ENOTEMPTY)

    def _rename(self, function: Function, /, src: Any, dst: Any, **named: Any) -> None:
        stay, shadow = self._stay, self._stay.shadow
        with stay.lock:
            source = self.resolve(src, named.get("src_dir_fd"), follows=False)
            target = self.resolve(dst, named.get("dst_dir_fd"), follows=False)
            are_real = self._passes(source), self._passes(target)
            if all(are_real) or not stay.is_active:
                with callers.Unseen():
                    function(source, target)
                return
            mode = posix.lstat(place := shadow.locate(source)).st_mode
            if source == target:
                return
            if shadow.mode(target):
                self._check_removal(target, stat.S_ISDIR(mode))
            if not any(are_real):
                shadow.rename(source, target)
            elif stat.S_ISREG(mode):
                if shadow.mode(target):
                    self._remove(False, posix.unlink, target)
                copy(place, target if are_real[1] else shadow.vacant(target))
                self._remove(False, posix.unlink, source)
            else:
                raise failure(errno.EXDEV)  # as between two disks, where ``shutil.move`` copies

    def _link(self, function: Function, /, src: Any, dst: Any, **named: Any) -> None:
        stay = self._stay
        with stay.lock:
            source = self.resolve(src, named.get("src_dir_fd"), follows=False)
            target = self.resolve(dst, named.get("dst_dir_fd"), follows=False)
            are_real = self._passes(source), self._passes(target)
            if all(are_real) or not stay.is_active:
                with callers.Unseen():
                    function(source, target)
            elif any(are_real):
                copy(
                    stay.shadow.locate(source),
                    target if are_real[1] else stay.shadow.vacant(target),
                )
            else:
                stay.shadow.link(source, target)


def is_path(given: object) -> bool:
    return isinstance(given, (str, bytes, os.PathLike))


def _like(given: Any, text: str) -> Any:
    """Return a name or a path as bytes if the script has given bytes."""
    return os.fsencode(text) if is_path(given) and isinstance(os.fspath(given), bytes) else text
