"""Formats node log records and rank output as Elastic Common Schema documents.

Output is escaped to ASCII, so no message can break a line. Field names are fixed, so no job can make an index reject
another job's documents. Fields outside the schema start with ``distroml.``.
"""

from __future__ import annotations

import itertools
import json
import logging
import os
import re
import secrets
import socket
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from distroml import __version__
from distroml.http.views.jobs import timestamp
from distroml.model import Job
from distroml.model.reports import WorkerFact
from distroml.node.features.json_logs import JsonFormatter, message_of
from distroml.security import tokens

ECS_VERSION: Final = "9.4.0"
MAX_TEXT_CHARS: Final = 6000
"""The length limit of the node's messages and tracebacks.

It keeps a line under 256 KiB even if each character takes two escapes. Rank output is already truncated by
``log_tail``.
"""

Fields = dict[str, str | int]

_NAMES: Final = {
    "node": "service.node.name",
    "job_id": "distroml.job.id",
    "request_id": "http.request.id",
    "trace_id": "trace.id",
    "span_id": "span.id",
}
_SURROGATE: Final = re.compile("[\ud800-\udfff]")
_encode = json.JSONEncoder(separators=(",", ":")).encode


class EcsFormatter(JsonFormatter):
    """A formatter of log records and rank output as one-line ECS documents.

    Each document has a unique ``event.id``, so Elasticsearch can detect one that is shipped twice.
    """

    def __init__(self) -> None:
        super().__init__()
        self.cluster = ""
        """The cluster id, which is empty until the settings are read."""
        self._process = secrets.token_hex(8)
        self._sequence = itertools.count(1)
        self._host = socket.gethostname()

    def format(self, record: logging.LogRecord) -> str:
        """Format a record of the node's own log as one ECS line."""
        message = message_of(record)
        ids = self.ids(message)
        sequence = next(self._sequence)
        return _encode(
            {
                "@timestamp": timestamp(record.created),
                "log.level": record.levelname.lower(),
                "message": _shortened(message),
                **self._source("distroml.node"),
                "log.logger": record.name,
                "process.pid": os.getpid(),
                **_renamed(ids),
                **_of_job(self.state().jobs.get(ids.get("job_id", ""))),
                **self._error(record),
                "event.id": f"{self._process}-{sequence}",
                "event.sequence": sequence,
            }
        )

    def of_rank(self, worker: WorkerFact, at: float, lines: Iterable[str]) -> Iterator[bytes]:
        """Yield a newline-terminated ECS document for each line of a rank's output.

        The fields that all lines share are serialized only once.
        """
        job = self.state().jobs.get(worker.job_id)
        context = job.span_context if job else None
        shared = {
            **self._source("distroml.job"),
            **_renamed({"node": self.node, "job_id": worker.job_id}),
            **_renamed(context.hex_ids if context else {}),
            **_of_job(job),
            "distroml.run.id": worker.run_id,
            "distroml.generation": worker.generation,
            "distroml.rank": worker.rank,
            **({"process.pid": worker.pid} if worker.pid else {}),
        }
        before, after = f'{{"@timestamp":"{timestamp(at)}","message":', _encode(shared)[1:-1]
        for line, sequence in zip(lines, self._sequence, strict=False):
            event = f'"event.id":"{self._process}-{sequence}","event.sequence":{sequence}'
            yield f"{before}{_encode(_cleaned(line))},{after},{event}}}\n".encode()

    def _source(self, dataset: str) -> Fields:
        return {
            "ecs.version": ECS_VERSION,
            "event.dataset": dataset,
            "service.name": "distroml",
            "service.version": __version__,
            "host.hostname": self._host,
            **({"distroml.cluster.id": self.cluster} if self.cluster else {}),
        }

    def _error(self, record: logging.LogRecord) -> Fields:
        if record.exc_info and (kind := record.exc_info[0]):
            return {
                "error.type": kind.__name__,
                "error.message": _shortened(_text_of(record.exc_info[1])),
                "error.stack_trace": _shortened(self.formatException(record.exc_info)),
            }
        return {"error.stack_trace": _shortened(record.stack_info)} if record.stack_info else {}


def _renamed(ids: Mapping[str, str]) -> Fields:
    return {_NAMES[name]: _cleaned(value) for name, value in ids.items()}


def _of_job(job: Job | None) -> Fields:
    return {"distroml.job.name": _cleaned(job.name), "distroml.project": job.project} if job else {}


def _text_of(error: BaseException | None) -> str:
    try:
        return str(error)
    except Exception:  # logging would report that in plain text, and lose the record
        return ""


def _cleaned(text: str) -> str:
    """Redact tokens, and replace lone surrogates, which are invalid in UTF-8 and break parsers."""
    return tokens.redacted(text if text.isascii() else _SURROGATE.sub("\ufffd", text))


def _shortened(text: str) -> str:
    """Sanitize a string and cut out its middle if it is longer than ``MAX_TEXT_CHARS``.

    The end is kept because a traceback names its error last.
    """
    text, half = _cleaned(text), MAX_TEXT_CHARS // 2
    cut = len(text) - MAX_TEXT_CHARS
    return f"{text[:half]}… [{cut} characters cut] …{text[-half:]}" if cut > 0 else text
