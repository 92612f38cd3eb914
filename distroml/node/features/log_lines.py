"""Plain-text logging for a node, escaped so that user input cannot forge lines or control a terminal."""

from __future__ import annotations

import functools
import logging
import time
from types import TracebackType

from distroml.common.text.printable import printable

_Raised = tuple[type[BaseException], BaseException, TracebackType | None] | tuple[None, None, None]


class LogFormatter(logging.Formatter):
    """A text log formatter that writes one printable line per message, followed by any traceback."""

    def __init__(self, node: str) -> None:
        super().__init__()
        self._node = node

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802
        """Format a record as one line with local time, level, node, logger and message."""
        at = f"{_second(int(record.created))},{int(record.msecs):03d}"
        return printable(f"{at} {record.levelname:<7} {self._node} {record.name}: {record.message}")

    def formatException(self, ei: _Raised) -> str:  # noqa: N802
        """Format a traceback, escaping unprintable characters in each line."""
        return "\n".join(map(printable, super().formatException(ei).split("\n")))


@functools.lru_cache(maxsize=1)
def _second(at: int) -> str:
    """Format a Unix second as local time. Cached, because every node logs every write."""
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(at))
