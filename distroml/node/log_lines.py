"""Formats a node's log so that text from user code can neither control a terminal nor forge log
lines."""

from __future__ import annotations

import functools
import logging
import time
from types import TracebackType

from distroml.printable import printable

_Raised = tuple[type[BaseException], BaseException, TracebackType | None] | tuple[None, None, None]


class LogFormatter(logging.Formatter):
    """One line per message; only tracebacks have more."""

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802
        """The line."""
        return printable(super().formatMessage(record))

    def formatTime(self, record: logging.LogRecord, datefmt: str | None = None) -> str:  # noqa: N802
        """Local time with milliseconds."""
        return f"{_second(int(record.created))},{int(record.msecs):03d}"

    def formatException(self, ei: _Raised) -> str:  # noqa: N802
        """The traceback."""
        return "\n".join(map(printable, super().formatException(ei).split("\n")))


@functools.lru_cache(maxsize=1)
def _second(at: int) -> str:
    """Kept, since every node logs every write."""
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(at))
