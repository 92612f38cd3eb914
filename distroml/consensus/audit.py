"""The audit trail in the replicated state: who requested what, and with which outcome.

Records are stored in one bucket per project and action, with separate buckets for refusals. Eviction always takes from
the fullest buckets, so job submissions cannot push out the record of a new token, and a busy project cannot push out
the few records of another.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct
from msgspec.structs import replace

MAX_RECORDS: Final = 20_000
MAX_BUCKET_RECORDS: Final = 2000
OK: Final = "ok"
REMOVED: Final = "(removed)"
"""The scope of records whose project is gone. No project can have this name."""


class AuditRecord(Struct, frozen=True, gc=False, order=True, kw_only=True):
    """The audit trail's record of one requested command."""

    number: int
    """The record's sequence number. A command that affects several projects has a record in each."""
    index: int
    at: float
    who: str
    token_id: str
    address: str
    action: str
    project: str
    target: str
    outcome: str
    """``OK``, or the slug of the refusal."""


Buckets = dict[str, tuple[AuditRecord, ...]]
"""Audit trail records by action, oldest first."""


class Audit(Struct, frozen=True, gc=False, kw_only=True):
    """The immutable, size-limited audit trail."""

    scopes: dict[str, Buckets] = {}
    """The buckets by the project whose admins may read them. Other scopes are for cluster admins."""
    written: int = 0
    kept: int = 0
    latest: tuple[AuditRecord, ...] = ()
    """The records of the last command that had any."""

    def with_record(self, scope: str, record: AuditRecord) -> Audit:
        """Return the trail with ``record`` appended. Only the affected bucket is copied."""
        name = record.action if record.outcome == OK else f"{record.action} refused"
        buckets = self.scopes.get(scope, {})
        before = buckets.get(name, ())
        after = before[1 - MAX_BUCKET_RECORDS :] + (record,)  # noqa: RUF005 - half the copying
        audit = Audit(
            scopes=self.scopes | {scope: buckets | {name: after}},
            written=self.written + 1,
            kept=self.kept + len(after) - len(before),
            latest=(
                *(previous for previous in self.latest if previous.index == record.index),
                record,
            ),
        )
        return audit if audit.kept <= MAX_RECORDS else audit._trimmed()

    def followed_by(self, later: Audit) -> Audit:
        """Return the trail with the records of ``later`` appended.

        ``later`` must have started empty where this trail ends, and together they must fit ``MAX_RECORDS``.
        """
        scopes, count = self.scopes.copy(), self.kept
        for scope, added in later.scopes.items():
            buckets = scopes[scope] = scopes.get(scope, {}).copy()
            for name, records in added.items():
                before = buckets.get(name, ())
                buckets[name] = (before + records)[-MAX_BUCKET_RECORDS:]
                count += len(buckets[name]) - len(before)
        return replace(later, scopes=scopes, kept=count)

    def without_project(self, project: str) -> Audit:
        """Return the trail with a removed project's records moved to the ``REMOVED`` scope.

        This hides them from a later project of the same name.
        """
        if project not in self.scopes:
            return self
        scopes = self.scopes.copy()
        merged = scopes[REMOVED] = scopes.get(REMOVED, {}).copy()
        for name, records in scopes.pop(project).items():
            merged[name] = tuple(sorted(merged.get(name, ()) + records)[-MAX_BUCKET_RECORDS:])
        return self._with_scopes(scopes)

    def _trimmed(self) -> Audit:
        """Return the trail trimmed to 90% of its limit, so that trimming is rare.

        Each bucket gets an equal share of the space that smaller buckets leave.
        """
        by_size = sorted(
            (len(records), records[-1].number, scope, name)
            for scope, buckets in self.scopes.items()
            for name, records in buckets.items()
        )
        room = MAX_RECORDS * 9 // 10
        scopes: dict[str, Buckets] = {}
        for position, (size, _, scope, name) in enumerate(by_size):
            if share := min(size, room // (len(by_size) - position)):
                scopes.setdefault(scope, {})[name] = self.scopes[scope][name][-share:]
                room -= share
        return self._with_scopes(scopes)

    def _with_scopes(self, scopes: dict[str, Buckets]) -> Audit:
        count = sum(len(records) for buckets in scopes.values() for records in buckets.values())
        return replace(self, scopes=scopes, kept=count)
