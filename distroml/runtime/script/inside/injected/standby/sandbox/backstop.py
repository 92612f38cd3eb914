"""Refuses a change of a real file that was not diverted, and a lock or a mapping that cannot be held back, before it happens."""

from __future__ import annotations

import _thread
import contextlib
import fcntl
import mmap
import os
import posix
import stat

from ... import callers
from ...workdir.save_files import absolute, unfollowed
from ..natives import WRITING
from .descriptors import descriptors, identity_of
from .shadow import mode_of, place_of

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from .stay import Stay

# Audit events: https://docs.python.org/3/library/audit_events.html
_OF_CONTENTS = {"os.truncate", "os.chmod", "os.chown", "os.utime", "os.setxattr", "os.removexattr"}
_OF_NAMES = {
    **dict.fromkeys(("os.remove", "os.rmdir"), ((0, 1),)),
    **dict.fromkeys(("os.rename", "os.link"), ((0, 2), (1, 3))),
    "os.mkdir": ((0, 2),),
    "os.symlink": ((1, 2),),
}
"""The events that change entries of folders, with the argument indices of each (path, dir_fd) pair."""
_LOCKS = {"fcntl.flock", "fcntl.lockf"}
_HARMLESS_OPTIONS = {"mode=ro", "mode=memory", "immutable=1"}
"""The options with which SQLite changes no file."""
EVENTS = {"open", "mmap.__new__", "sqlite3.connect", *_OF_CONTENTS, *_OF_NAMES, *_LOCKS}


class Backstop:
    """The handler of the audit events of files.

    Args:
        opening: the threads whose next ``open`` is diverted after its event.
    """

    def __init__(self, stay: Stay, opening: set[int]) -> None:
        self._stay, self._opening = stay, opening
        self._locked: set[tuple[int, int]] = set()
        """The files in the shadow that the script has locked."""

    def on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open":
            if _thread.get_ident() in self._opening:
                self._opening.discard(_thread.get_ident())
            elif arguments[2] & WRITING and not isinstance(arguments[0], int):
                self._changes(absolute(arguments[0]), follows=True)
        elif event in _OF_CONTENTS and isinstance(arguments[0], int):
            self._changes(self._real_file(arguments[0]), follows=False)
        elif event in _OF_CONTENTS:
            self._changes(absolute(arguments[0]), follows=True)
        elif event in _OF_NAMES:
            for place, directory in _OF_NAMES[event]:
                path = absolute(arguments[place], arguments[directory])
                if event != "os.mkdir" or not mode_of(path):
                    self._changes(path, follows=False)
        elif event in _LOCKS:
            self._locks(arguments[0], arguments[1])
        elif event == "mmap.__new__":
            self._maps(arguments[0], arguments[2])
        else:
            self._connects(os.fsdecode(arguments[0]))

    def check_locks(self) -> None:
        """Refuse if the script holds a lock in the shadow, which it would believe to be real after the release."""
        locked, self._locked = self._locked, set()
        for descriptor in descriptors() if locked else ():
            if descriptor.identity in locked:
                path = self._stay.shadow.seen(descriptor.place)
                self._stay.refuse(f"the script keeps a lock on {path} while it trains")

    def _changes(self, place: str, *, follows: bool) -> None:
        if not place or self._is_private(place) or self._stay.places.is_lasting(place):
            return
        with callers.Unseen():
            path = os.path.realpath(place) if follows else unfollowed(place)
        if not (self._is_private(path) or self._stay.passes(path)):
            self._stay.refuse(
                f"the script changes {path} in a way that cannot be held back{_where()}; "
                "use open() and the functions of os for that"
            )

    def _is_private(self, place: str) -> bool:
        return (place + os.sep).startswith(self._stay.shadow.top + os.sep)

    def _real_file(self, descriptor: int) -> str:
        """Return the path of an open file or folder that others can see, unless it may be changed; else ""."""
        with contextlib.suppress(OSError):
            status, place = posix.fstat(descriptor), place_of(descriptor)
            is_file = stat.S_ISREG(status.st_mode) or stat.S_ISDIR(status.st_mode)
            if is_file and status.st_nlink and not self._stay.passes(place):
                return place
        return ""

    def _locks(self, descriptor: int, operation: int) -> None:
        if self._is_in_shadow(descriptor):
            note = self._locked.discard if operation & fcntl.LOCK_UN else self._locked.add
            note(identity_of(descriptor))
        elif not operation & fcntl.LOCK_UN:
            path = self._real_file(descriptor)
            if path and not callers.is_runtime():
                self._stay.refuse(f"the script locks {path}, which could block the running ranks")

    def _maps(self, descriptor: int, access: int) -> None:
        if descriptor < 0 or access in (mmap.ACCESS_READ, mmap.ACCESS_COPY):
            return
        with contextlib.suppress(OSError):
            if fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY:
                return
            path = self._stay.shadow.seen(place_of(descriptor))
            is_diverted = self._is_in_shadow(descriptor) and posix.fstat(descriptor).st_nlink
            if is_diverted or self._real_file(descriptor):
                self._stay.refuse(
                    f"the script maps {path} for writing; if it only reads, open it with mode 'r'"
                )

    def _is_in_shadow(self, descriptor: int) -> bool:
        try:
            return self._stay.shadow.holds(place_of(descriptor))
        except OSError:
            return False

    def _connects(self, database: str) -> None:
        name, options = database, ""
        if database.startswith("file:"):
            name, _, options = database[len("file:") :].partition("?")
        is_harmless = name in ("", ":memory:") or _HARMLESS_OPTIONS.intersection(options.split("&"))
        if not (is_harmless or self._stay.passes(self._stay.shadow.resolve(name))):
            self._stay.refuse(
                f"the script opens the database {name}{_where()}, whose changes cannot be held back; "
                "if it only reads, open it with mode=ro"
            )


def _where() -> str:
    """Name the file of the nearest caller outside of Python's own library."""
    path = next((path for path in callers.files() if not callers.is_standard(path)), "")
    return path and f" (in {os.sep.join(path.split(os.sep)[-2:])})"
