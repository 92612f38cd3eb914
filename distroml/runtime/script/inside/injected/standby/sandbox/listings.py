"""The listings of folders that a script has changed in the sandbox."""

from __future__ import annotations

import contextlib
import os
import stat

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any


class Entry:
    """An ``os.DirEntry`` that asks ``os`` about its file, and so sees the shadow.

    Args:
        path: the path in the form in which the script has named the folder.
        seen: the absolute path.
    """

    def __init__(self, name: Any, path: Any, seen: str) -> None:
        self.name, self.path, self._seen = name, path, seen

    def __fspath__(self) -> Any:
        return self.path

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        return os.stat(self._seen, follow_symlinks=follow_symlinks)

    def inode(self) -> int:
        return self.stat(follow_symlinks=False).st_ino

    def is_dir(self, *, follow_symlinks: bool = True) -> bool:
        return stat.S_ISDIR(self._mode(follow_symlinks))

    def is_file(self, *, follow_symlinks: bool = True) -> bool:
        return stat.S_ISREG(self._mode(follow_symlinks))

    def is_symlink(self) -> bool:
        return stat.S_ISLNK(self._mode(False))

    def is_junction(self) -> bool:
        return False

    def _mode(self, follows: bool) -> int:
        with contextlib.suppress(FileNotFoundError):
            return self.stat(follow_symlinks=follows).st_mode
        return 0
