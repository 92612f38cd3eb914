"""Guarantee: acknowledged results are readable, stored bytes are counted, and the provider has no unmanaged host.

The ground truth comes from ``chaos.pools.audit``, which searches all disks and the shared store for the jobs' output
and lists the provider's hosts directly. The cluster's own reports are compared with it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from chaos.checkers.facts import History, Limits, of, violation
from chaos.records import SHARED_STORE, Audited, Copy, Home, ResultFile, Stage, Violation

NAME = "results_kept"
_OWNED = (Stage.ENDED, Stage.REMOVED)


def check(history: History, limits: Limits) -> list[Violation]:
    """Return the problems of all audits."""
    audits = of(history, Audited)
    return [violation(NAME, what, [audit]) for audit in audits for what in problems(audit)]


def problems(audit: Audited) -> list[str]:
    """Return a message for each violation in an audit."""
    return [*losses(audit), *audit.unfinished, *_files(audit), *_bytes(audit), *_hosts(audit)]


def losses(audit: Audited) -> Iterator[str]:
    """Yield the problems that waiting cannot fix: acknowledged files that are lost or missing from their store."""
    for file in audit.files:
        if file.stage in (*_OWNED, Stage.UNDONE) and not file.copies:
            yield f"{file} is lost: no disk has it"
        elif file.stage in _OWNED and file.home is Home.SHARED and SHARED_STORE not in file.disks:
            yield f"{file} is not in its store, only in {_places(file)}"


def _files(audit: Audited) -> Iterator[str]:
    for file in audit.files:
        if file.unreadable:
            yield f"{file} cannot be read: {file.unreadable}"
        if (
            file.stage in _OWNED
            and file.home is Home.LOCAL
            and 0 < len(file.disks) < audit.replicas
        ):
            yield f"{file} is not copied to {audit.replicas} nodes: it is in {_places(file)}"
        if file.stage is Stage.FREED and not audit.backed_up_lately:
            waits = file.home is Home.SHARED and (audit.store_away or audit.unconfirmed)
            if not waits and not all(map(_may_stay, file.copies)):
                yield f"{file} is not deleted: it is in {_places(file)}"


def _bytes(audit: Audited) -> Iterator[str]:
    stored: Counter[str] = Counter()
    for file in audit.files:
        if file.is_loose and file.copies and not file.listed_as:
            yield f"{file} is not in the inventory: it is in {_places(file)}"
        # A job that a restore has rolled back writes its files again once it gets a host.
        is_pending = file.stage is Stage.SUBMITTED and not audit.restored
        if file.copies and (file.stage in _OWNED or is_pending):
            stored[file.project] += file.size_bytes
    for project, size_bytes in stored.items():
        if (counted := audit.counted.get(project, 0)) < size_bytes:
            yield f"project {project} stores {size_bytes} bytes, and {counted} are counted"
    for project in sorted({file.project for file in audit.files if file.stage is Stage.FREED}):
        if (counted := audit.counted.get(project, 0)) and not audit.restored:
            yield f"project {project} has freed everything, and {counted} bytes are still counted"


def _hosts(audit: Audited) -> Iterator[str]:
    for what in audit.done_outside:
        yield f"before the restore was confirmed, the cluster {what}"
    if audit.unconfirmed:
        return
    for name in sorted(set(audit.hosts) - audit.managed.keys()):
        yield f"host {name} exists at the provider, and its pool does not manage it"
    for name in sorted(audit.managed.keys() & set(audit.unwanted) & set(audit.hosts)):
        has_only_copy = any(file.is_loose and name in file.disks for file in audit.files)
        # A host may stay only if it holds the only copy of a file and the store is unavailable.
        if not (has_only_copy and audit.store_away):
            yield f"host {name} is idle, and is not terminated ({audit.managed[name]})"
        elif name not in audit.reported:
            yield f"host {name} is kept, and nobody is told ({audit.managed[name]})"


def _may_stay(copy: Copy) -> bool:
    """Return whether a copy may remain after its job's storage is freed.

    Blobs remain for up to an hour. Files that a restore did not list are tracked by a separate record.
    """
    return copy.path.startswith("store/blobs/") or "unlisted" in copy.path


def _places(file: ResultFile) -> str:
    return ", ".join(f"{copy.disk}:{copy.path}" for copy in file.copies)
