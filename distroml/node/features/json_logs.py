"""JSON Lines logging for a node, including warnings and uncaught exceptions."""

from __future__ import annotations

import contextlib
import io
import json
import logging
import re
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Final

from distroml.consensus.state import ClusterState
from distroml.http.server.observing import REQUEST_IDS
from distroml.http.views.jobs import timestamp
from distroml.security import tokens

_JOB_ID: Final = re.compile(r"\bjob-[0-9a-f]{16}\b")
"""The pattern that extracts a job id from a message. Messages about a job already name it."""

_log = logging.getLogger("distroml.node")


class JsonFormatter(logging.Formatter):
    """A log formatter that emits one JSON object per record.

    Output is escaped to ASCII, so no message can break a line or control a terminal.
    """

    def __init__(self) -> None:
        super().__init__()
        self.node = ""
        """The node's name, which is empty until the settings are read."""
        self.state: Callable[[], ClusterState] = ClusterState
        """The source of the cluster state, used to look up a job's trace ids."""

    def format(self, record: logging.LogRecord) -> str:
        """Format a record as one line of JSON, with tokens redacted."""
        message = message_of(record)
        line = {
            "time": timestamp(record.created),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": message,
            **self.ids(message),
        }
        if record.exc_info and (kind := record.exc_info[0]):
            line["exception"] = kind.__name__
            line["traceback"] = self.formatException(record.exc_info)
        elif record.stack_info:
            line["traceback"] = record.stack_info
        return tokens.redacted(json.dumps(line))

    def ids(self, message: str) -> dict[str, str]:
        """Return the ids of the node, request, job and trace that a message belongs to."""
        ids = {"node": self.node} if self.node else {}
        ids |= REQUEST_IDS.get({})
        if match := _JOB_ID.search(message):
            ids["job_id"] = match[0]
        job = self.state().jobs.get(ids.get("job_id", ""))
        if job and "trace_id" not in ids and (context := job.span_context):
            ids |= context.hex_ids
        return ids


def message_of(record: logging.LogRecord) -> str:
    """Return a record's formatted message, or its raw template if formatting fails."""
    try:
        return record.getMessage().rstrip()
    except (TypeError, ValueError):  # logging would report the wrong arguments in plain text
        return str(record.msg)


def log_as_json(formatter: JsonFormatter | None = None) -> JsonFormatter:
    """Send logs, warnings and uncaught exceptions to stderr as JSON, and return the formatter."""
    handler, formatter = logging.StreamHandler(sys.stderr), formatter or JsonFormatter()
    handler.setFormatter(formatter)
    logging.basicConfig(handlers=[handler])
    logging.captureWarnings(True)
    sys.excepthook = lambda kind, error, _: _log.critical("uncaught exception", exc_info=error)
    sys.unraisablehook = lambda raised: _log.error(
        "%s", raised.err_msg or "ignored exception", exc_info=raised.exc_value
    )
    threading.excepthook = _log_end_of_thread
    return formatter


def _log_end_of_thread(raised: threading.ExceptHookArgs) -> None:
    if raised.exc_type is not SystemExit:
        name = threading.current_thread().name
        _log.error("uncaught exception in thread %s", name, exc_info=raised.exc_value)


@contextlib.contextmanager
def usage_errors_logged() -> Iterator[None]:
    """Capture argparse's output on stderr, and log its error message without the usage text."""
    printed = io.StringIO()
    try:
        with contextlib.redirect_stderr(printed):
            yield
    finally:
        if text := printed.getvalue():
            _log.critical("%s", text.rpartition(": error: ")[2])
