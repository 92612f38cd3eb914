"""Bookkeeping for directory snapshots: when each started, how long it stayed current, and why it is complete."""

from __future__ import annotations

import time

from msgspec.structs import replace

from distroml.model import Basis, Moment
from distroml.runtime.workspace.workdir.agreement import fallback_in
from distroml.runtime.workspace.workdir.backup.ledger import Ledger, Version
from distroml.runtime.workspace.workdir.detection import saves
from distroml.runtime.workspace.workdir.detection.boundaries import Ranks
from distroml.runtime.workspace.workdir.detection.changes import Changes
from distroml.runtime.workspace.workdir.detection.saves import Written
from distroml.runtime.workspace.workdir.merge import Entries


class Recorder:
    """Adds directory snapshots to a working directory's record, and updates their metadata.

    ``now_s`` is always the monotonic time of the scan that found the changes.
    """

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._saved_ns = ledger.accepted_ns
        self.save_count = 0
        """The number of this generation's saves that were captured."""

    def record(
        self, changes: Changes, entries: Entries, basis: Basis, ranks: Ranks, now_s: float
    ) -> None:
        """Record a capture as a new directory snapshot, or update the newest one if nothing was saved."""
        ledger, last = self._ledger, self._ledger.versions[-1].moment
        ledger.revision += 1
        ledger.declared_ns = max(ledger.declared_ns, ranks.declared_ns)
        # Unlike a log, a memory-mapped file does not retain its earlier contents.
        has_new_map = self.shares_maps(changes) and any(
            path not in ledger.entries or entries[path].blob != ledger.entries[path].blob
            for path in ledger.in_place & entries.keys()
        )
        if not (changes.has_save or has_new_map):
            ledger.versions[-1] = Version(last, entries)
            self.prolong(ranks, now_s)
            if basis is Basis.DECLARATION:
                self._confirm(basis, ranks)
            return
        # Date the snapshot at the step boundary: other nodes may still have been saving at this node's last write.
        is_at_boundary = basis is Basis.STEP and (ranks.are_held or not has_new_map)
        quiet_s = 0.0 if has_new_map else changes.quiet_s
        began_s = now_s if is_at_boundary else time.monotonic() - quiet_s
        moment = Moment(
            basis=basis,
            since_s=max(began_s - ledger.began_s, last.until_s),
            until_s=now_s - ledger.began_s,
            first_step=ranks.steps + (not is_at_boundary or ranks.follow_a_save),
            last_step=ranks.steps,
        )
        ledger.versions.append(Version(moment, entries))
        self.save_count += changes.has_save and changes.saved_ns >= ledger.accepted_ns
        self._saved_ns = changes.saved_ns
        self._confirm(basis, ranks)

    def shares_maps(self, changes: Changes) -> bool:
        """Return whether memory-mapped files changed that must be from the same step as other nodes' files."""
        return self._ledger.node_count > 1 and not self._ledger.in_place.isdisjoint(changes.ongoing)

    def prolong(self, ranks: Ranks, now_s: float, *, lasts: bool = True) -> None:
        """Record that no save has followed the newest snapshot, and mark it complete if a step has passed since.

        With ``lasts``, the period in which the snapshot is current is extended to ``now_s``.
        """
        moment, until_s = self._ledger.versions[-1].moment, now_s - self._ledger.began_s
        if lasts:
            self._change(until_s=until_s, last_step=ranks.steps)
            # Commit again: after a node's loss, a pause proves a save complete only if its committed length is long
            # enough.
            is_long_now = moment.until_s < moment.since_s + saves.SAVE_TIMEOUT_S <= until_s
            self._ledger.revision += moment.basis is Basis.PAUSE and is_long_now
        is_unproven = moment.basis in (Basis.PAUSE, Basis.PATTERN)
        if is_unproven and ranks.passed_ns > self._saved_ns and not ranks.saving:
            self._confirm(Basis.STEP, ranks)

    def end(self, *, in_order: bool, is_final: bool) -> None:
        """Mark the newest snapshot as the state in which the scripts stopped; ``in_order`` means a clean exit."""
        self._change(is_final=is_final, **({"basis": Basis.END} if in_order else {}))
        self._ledger.revision += 1

    def withdraw_presumed(self, cut_short: Changes) -> None:
        """Discard the newest snapshot if it was only presumed complete and ``cut_short`` seems to continue its save.

        ``cut_short`` holds the changes of a save that was interrupted.
        """
        ledger, newest = self._ledger, self._ledger.versions[-1]
        before = fallback_in(ledger.moments, len(ledger.versions) - 1)
        presumed = self._save_between(ledger.versions[before].entries, newest.entries)
        if newest.moment.last_step and saves.continues(cut_short.save_since(0), presumed):
            ledger.versions = ledger.versions[: before + 1]
            ledger.settled = {
                path: stamp
                for path, stamp in ledger.settled.items()
                if newest.entries.get(path) == ledger.entries.get(path)
            }
            ledger.revision += 1

    def drop_fallback(self) -> None:
        if self._ledger.fallback is not None:
            self._ledger.fallback = None
            self._ledger.revision += 1

    def _confirm(self, basis: Basis, ranks: Ranks) -> None:
        """Record why the newest snapshot is complete, and remember which files such a save writes."""
        ledger = self._ledger
        *earlier, newest = ledger.versions
        if not earlier:
            return
        # If the script reports steps, a snapshot taken after a mere pause may have been the first half of this save.
        whole = [
            version
            for version in earlier
            if version.moment.basis is not Basis.PAUSE or not ranks.training
        ]
        pattern = saves.pattern_of(
            self._save_between((whole or earlier)[-1].entries, newest.entries)
        )
        pattern = saves.without_batch(pattern, max(len(ledger.ranks), len(ranks.training)))
        if basis is not Basis.PAUSE or not ranks.training:
            ledger.saves = saves.with_pattern(ledger.saves, pattern)
        self._change(basis=basis, pattern=saves.checksum(pattern))
        ledger.revision += 1

    def _change(self, **fields: object) -> Moment:
        newest = self._ledger.versions[-1]
        moment = replace(newest.moment, **fields)
        self._ledger.versions[-1] = Version(moment, newest.entries)
        return moment

    def _save_between(self, before: Entries, after: Entries) -> list[Written]:
        ongoing = self._ledger.logs | self._ledger.in_place
        return [
            Written(f"{path}/") if entry.is_directory else Written(path, entry.modified_ns)
            for path, entry in after.items()
            if path not in ongoing
            and (path not in before if entry.is_directory else entry != before.get(path))
        ]
