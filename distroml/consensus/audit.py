"""The audit trail as a part of the replicated state: who asked for what, and what came of it.

Records are kept in buckets, one for each project and action, with refusals apart. Limits always
take from the fullest buckets. So no number of submitted jobs pushes out the record of a new token,
and no project pushes out the few records of another.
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
    """One command that somebody asked for."""

    number: int
    """Counts all records: a command about jobs of several projects has one in each."""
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
"""By action; each has its oldest record first."""


class Audit(Struct, frozen=True, gc=False, kw_only=True):
    """The records that are kept."""

    scopes: dict[str, Buckets] = {}
    """By the project whose admins may read them. Scopes that are no project are for cluster admins."""
    written: int = 0
    kept: int = 0
    latest: tuple[AuditRecord, ...] = ()
    """The records of the last command that had any."""

    def with_record(self, scope: str, record: AuditRecord) -> Audit:
        """With one more record. Only its bucket is copied."""
        name = record.action if record.outcome == OK else f"{record.action} refused"
        buckets = self.scopes.get(scope, {})
        before = buckets.get(name, ())
        after = before[1 - MAX_BUCKET_RECORDS :] + (record,)  # noqa: RUF005 - half the copying
        audit = Audit(
            scopes=self.scopes | {scope: buckets | {name: after}},
            written=self.written + 1,
            kept=self.kept + len(after) - len(before),
            latest=(*(one for one in self.latest if one.index == record.index), record),
        )
        return audit if audit.kept <= MAX_RECORDS else audit._trimmed()

    def followed_by(self, later: Audit) -> Audit:
        """With the records of a trail that began empty where this one ends. Together they must fit ``MAX_RECORDS``."""
        scopes, kept = self.scopes.copy(), self.kept
        for scope, added in later.scopes.items():
            buckets = scopes[scope] = scopes.get(scope, {}).copy()
            for name, records in added.items():
                before = buckets.get(name, ())
                buckets[name] = (before + records)[-MAX_BUCKET_RECORDS:]
                kept += len(buckets[name]) - len(before)
        return replace(later, scopes=scopes, kept=kept)

    def without_project(self, project: str) -> Audit:
        """With a removed project's records out of reach of a later project of that name."""
        if project not in self.scopes:
            return self
        scopes = self.scopes.copy()
        merged = scopes[REMOVED] = scopes.get(REMOVED, {}).copy()
        for name, records in scopes.pop(project).items():
            merged[name] = tuple(sorted(merged.get(name, ()) + records)[-MAX_BUCKET_RECORDS:])
        return self._with_scopes(scopes)

    def _trimmed(self) -> Audit:
        """With a tenth less, so that this is rare. Each bucket gets an equal share of what smaller ones leave."""
        by_size = sorted(
            (len(records), records[-1].number, scope, name)
            for scope, buckets in self.scopes.items()
            for name, records in buckets.items()
        )
        room = MAX_RECORDS * 9 // 10
        scopes: dict[str, Buckets] = {}
        for place, (size, _, scope, name) in enumerate(by_size):
            if share := min(size, room // (len(by_size) - place)):
                scopes.setdefault(scope, {})[name] = self.scopes[scope][name][-share:]
                room -= share
        return self._with_scopes(scopes)

    def _with_scopes(self, scopes: dict[str, Buckets]) -> Audit:
        kept = sum(len(records) for buckets in scopes.values() for records in buckets.values())
        return replace(self, scopes=scopes, kept=kept)
