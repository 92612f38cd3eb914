"""A node's log as text, in which what comes from user code can neither control a terminal nor forge lines."""

from __future__ import annotations

import functools
import logging
import time
from types import TracebackType

from distroml.common.text.printable import printable

_Raised = tuple[type[BaseException], BaseException, TracebackType | None] | tuple[None, None, None]


class LogFormatter(logging.Formatter):
    """One line per message; only tracebacks have more."""

    def __init__(self, node: str) -> None:
        super().__init__()
        self._node = node

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802
        """The line, which begins with the local time."""
        at = f"{_second(int(record.created))},{int(record.msecs):03d}"
        return printable(f"{at} {record.levelname:<7} {self._node} {record.name}: {record.message}")

    def formatException(self, ei: _Raised) -> str:  # noqa: N802
        """The traceback."""
        return "\n".join(map(printable, super().formatException(ei).split("\n")))


@functools.lru_cache(maxsize=1)
def _second(at: int) -> str:
    """Kept, since every node logs every write."""
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(at))
