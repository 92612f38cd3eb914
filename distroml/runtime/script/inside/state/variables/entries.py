"""The table in which a rank describes each of its variables to the process that may replace it."""

from __future__ import annotations

import marshal
from typing import Any, Literal, NamedTuple

from distroml.runtime.script.inside.state.capture.byte_logs import ByteLog
from distroml.runtime.script.inside.state.edits import credentials
from distroml.runtime.training.state.values.variables.encoding import marshalled
from distroml.runtime.training.state.values.variables.search import Path

MAX_OUTDATED_BYTES = 2**20
"""The size of superseded changes, beyond that of the table itself, at which the log is compacted."""

Form = Literal[
    "shell",  # an object whose members have entries of their own
    "alias",  # the same object as another variable
    "value",
    "contents",  # an array that was modified in place, and may have views
    "items",  # a container, stored as a log of changes to its items
    "state",  # what a library's ``state_dict`` returns
    "deleted",
]
ITERATOR = "#iterator"
"""The target of an alias for an iterator that a replacement process makes or moves by other means."""
Origin = Literal["top", "setup", "training"]
"""The phase in which a variable got its value.

"top" is before the training loop, "setup" is from there to the first step, and "training" is later. A newcomer repeats
the first two.
"""


class Entry(NamedTuple):
    """The description of one script variable, from which a replacement process restores it."""

    form: Form
    origin: Origin
    digest: Any
    """The digest of the value or, for an alias, the path of the other variable."""
    parts: list[bytes] | None = None
    """The serialized value if it is small. A larger value has its own log."""
    obstacle: str = ""
    """The reason why the value cannot be copied, or an empty string."""


class Table:
    """The variable entries by path, with a log of their changes for replication."""

    def __init__(self) -> None:
        self.entries: dict[Path, Entry] = {}
        self._changed: dict[Path, None] = {}
        self._log: ByteLog | None = None

    def put(self, path: Path, entry: Entry) -> None:
        self.entries[path], self._changed[path] = entry, None

    def remove(self, path: Path) -> None:
        if self.entries.pop(path, None):
            self._changed[path] = None

    def flush(self) -> ByteLog:
        """Append pending changes to the replication log, compacting it if it has grown too large, and return it."""
        log = self._log
        if log is None or log.size_bytes > 2 * len(log.parts[0]) + MAX_OUTDATED_BYTES:
            log = self._log = ByteLog("the script's small variables")
            self._changed = dict.fromkeys(self.entries)
        if self._changed or not log.parts:
            rows = {path: tuple(self.entries.get(path, ())) for path in self._changed}
            log.append(credentials.withheld(marshalled(rows)))
            self._changed = {}
        return log


def entries_in(log: ByteLog) -> dict[Path, Entry]:
    """Replay the replication log of a ``Table``, and return the resulting entries by path."""
    rows = {}
    for part in log.parts:
        rows.update(marshal.loads(part))
    return {path: Entry(*row) for path, row in rows.items() if row}
