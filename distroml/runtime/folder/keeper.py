"""Looks at a working directory, and keeps it as a new version at moments at which no save is under way."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from distroml.model import Basis, Moment
from distroml.runtime.folder import saves
from distroml.runtime.folder.agreement import fallback_in
from distroml.runtime.folder.boundaries import Boundaries, Ranks
from distroml.runtime.folder.capturing import Capturer
from distroml.runtime.folder.changes import Changes, Finder
from distroml.runtime.folder.ledger import Ledger, Version
from distroml.runtime.folder.notices import Notices
from distroml.runtime.folder.pauses import RESTLESS_S, Pauses
from distroml.runtime.folder.saves import PATIENCE_S, QUIET_S, Written
from distroml.runtime.folder.scanning import Scanner
from distroml.runtime.folder.union import Entries
from distroml.runtime.folder.versions import Versions
from distroml.runtime.folder.writers import Scripts, Writers, runs

EVERY_S, BYTES_PER_S = 1.0, 1024**2
"""Without a save, logs and maps are kept this often. They are copied as a whole, so large ones less often."""
HOLD_PARTS = 100
"""And no more often than after this many times as long as the ranks were held for it."""
SLOW_BYTES_PER_S = 20e6
STILL_S = 0.02
"""Where nothing holds the scripts: a line that is appended just before a file is rewritten belongs to that."""
RETRY_S = 5.0


class Left(NamedTuple):
    """What the scripts have left in the directory."""

    changes: Changes
    basis: Basis
    doubt: str = ""
    """Why it is in the middle of a save, as a clause; empty if nothing says so."""
    torn: Collection[str] = ()


class Keeper:
    """Brings a ledger up to date; storing it is up to the caller.

    Args:
        pinned: files whose changes are never kept.
    """

    def __init__(
        self,
        ledger: Ledger,
        scanner: Scanner,
        versions: Versions,
        writers: Writers,
        boundaries: Boundaries,
        pinned: Collection[str],
        notices: Notices,
    ) -> None:
        self._ledger, self._writers, self._boundaries = ledger, writers, boundaries
        self._notices = notices
        self.finder = Finder(ledger, scanner, versions, pinned, notices)
        self.capturer = Capturer(ledger, scanner, versions, notices)
        self._pauses = Pauses()
        self._ongoing_due_s = self._hold_due_s = self._retry_s = 0.0
        self._kept_ns = ledger.accepted_ns
        self.has_unkept_save = False
        self.is_waiting = False
        """Whether it expects to keep something soon."""
        self.problem: OSError | None = None
        """Why the last attempt to keep something failed."""

    # --- while the scripts run ---

    def look(self) -> None:
        # Before the scan: later steps would say nothing about files that the scan missed.
        ranks, now_s = self._living_ranks(), time.monotonic()
        asks = False
        try:
            self._ledger.declares |= ranks.declares
            changes = self.finder.find()
            self.finder.probe(changes, ranks, self._writers)
            self.has_unkept_save, self.is_waiting = changes.has_save, False
            if not changes.has_save:
                self._prolong(ranks, now_s)
            if ranks.training or now_s - self._ledger.began_s >= PATIENCE_S:
                self._drop_fallback()
            if self._is_due(changes, ranks, now_s) and not self._keep(changes, ranks, now_s):
                asks = bool(ranks.training) and not ranks.are_held and now_s >= self._hold_due_s
        finally:
            if not asks:
                self._boundaries.release(ranks)
        if asks and not all(one.hold_at > one.steps for one in ranks.training):
            self._boundaries.release(ranks)
            self._boundaries.ask(self._boundaries.read(), self._stride(now_s))

    def _living_ranks(self) -> Ranks:
        began_s, ranks = time.monotonic(), self._boundaries.gather()
        if any(one.waits_at for one in ranks.processes) and not ranks.are_held:
            self._hold_due_s = time.monotonic() + 10 * (time.monotonic() - began_s)
        ended = [one for one in ranks.processes if not runs(one.pid)]
        if ended and self._writers.are_well():  # such as the first program of a shell script
            self._boundaries.forget(ended)
            return Ranks(tuple(one for one in ranks.processes if one not in ended))
        return ranks

    def _is_due(self, changes: Changes, ranks: Ranks, now_s: float) -> bool:
        if ranks.declares:
            return True
        if now_s < self._retry_s:
            return False
        if changes.has_save:
            return not self._ledger.declares
        return bool(changes) and (now_s >= self._ongoing_due_s or ranks.are_held)

    def _keep(self, changes: Changes, ranks: Ranks, now_s: float) -> bool:
        """Keep the directory as it is, if this is a moment for that."""
        ledger = self._ledger
        # A map changes without its time.
        has_maps = not ledger.in_place.isdisjoint(changes.ongoing)
        if ranks.declares:
            return self._take(changes, Basis.DECLARATION, ranks, now_s)
        if changes.changed_ns < ledger.accepted_ns and not has_maps:
            return self._take(changes, ledger.accepted, ranks, now_s)
        has_passed = changes.changed_ns < ranks.passed_ns and not has_maps
        if not changes.open and (has_passed or (ranks.are_held and not ranks.is_saving)):
            return self._take(changes, Basis.STEP, ranks, now_s)
        if not changes.has_save:
            is_training = _age_s(ranks.passed_ns) < QUIET_S
            return not is_training and self._take(changes, Basis.PAUSE, ranks, now_s)
        return self._keep_after_pause(changes, ranks, now_s)

    def _keep_after_pause(self, changes: Changes, ranks: Ranks, now_s: float) -> bool:
        quiet_s, pauses = _age_s(changes.saved_ns), self._pauses
        pauses.see(now_s, quiet_s, changes.saved_ns)
        self.is_waiting = quiet_s <= QUIET_S
        needed_s = pauses.needed_s(now_s)
        if ranks.training:
            # Boundaries are better, unless steps have gone on for long without one that could be used.
            has_stepped = ranks.steps > self._ledger.versions[-1].moment.last_step + 1
            is_overdue = pauses.waited_s(now_s) >= PATIENCE_S and has_stepped
            if ranks.is_saving and not is_overdue:
                return False
            needed_s = needed_s if is_overdue else QUIET_S
        if needed_s == 0:
            return self._take(changes, Basis.PAUSE, ranks, now_s, catch_s=RESTLESS_S)
        since_ns = max(ranks.passed_ns, self._ledger.accepted_ns)
        is_repeated = saves.is_repeated(changes.save_since(since_ns), self._ledger.saves)
        if changes.open or quiet_s < (RESTLESS_S if is_repeated else needed_s):
            return False
        is_settled = quiet_s >= PATIENCE_S or (pauses.is_habit and not ranks.training)
        if not is_settled and (
            self.finder.torn(changes, since_ns) or self._unlike_before(changes, since_ns)
        ):
            return False
        return self._take(changes, Basis.PATTERN if is_repeated else Basis.PAUSE, ranks, now_s)

    def _take(
        self, changes: Changes, basis: Basis, ranks: Ranks, now_s: float, catch_s: float = 0.0
    ) -> bool:
        ledger, is_held = self._ledger, ranks.are_held
        maps_bytes = _size_bytes(changes, ledger.in_place)
        if is_held:
            self._boundaries.prolong(ranks, RETRY_S + maps_bytes / SLOW_BYTES_PER_S)
        released_s = now_s

        def release() -> None:
            nonlocal released_s
            self._boundaries.release(ranks)
            released_s = time.monotonic()

        is_overdue = self._pauses.waited_s(now_s) >= PATIENCE_S
        entries = self._capture(
            partial(
                self.capturer.capture,
                changes,
                is_still=partial(self._is_still, changes, basis, is_held=is_held),
                frozen=release,
                catch_s=catch_s,
                checks_maps=not (is_held or is_overdue or ranks.declares),
            )
        )
        ongoing_bytes = _size_bytes(changes, changes.ongoing)
        held_s = released_s - now_s if is_held else 0.0
        self._ongoing_due_s = now_s + max(EVERY_S, ongoing_bytes / BYTES_PER_S, HOLD_PARTS * held_s)
        if entries is not None:
            self._record(changes, entries, basis, ranks, now_s)
        return entries is not None

    def _is_still(self, changes: Changes, basis: Basis, *, is_held: bool) -> bool:
        if is_held:
            ranks = self._boundaries.read()
            return ranks.are_held and not ranks.is_saving
        if basis in (Basis.PAUSE, Basis.PATTERN) and changes.ongoing:
            time.sleep(STILL_S)
        # A process that is killed closes its files like one that is done with them.
        return basis is Basis.STEP or self._writers.are_well()

    def _stride(self, now_s: float) -> int:
        """Nodes that rewrite files in each step must keep the same steps. Powers of two give that without a word between them."""
        ledger = self._ledger
        last = ledger.versions[-1].moment
        if (
            ledger.node_count == 1
            or last.basis is not Basis.STEP
            or last.last_step > last.first_step
        ):
            return 1
        steps = self._boundaries.read().steps - last.first_step
        elapsed_s = now_s - ledger.began_s - last.since_s
        if elapsed_s >= QUIET_S:
            return 1
        return 1 << int(math.log2(max(1.0, steps / max(elapsed_s, RESTLESS_S) * EVERY_S)))

    def _prolong(self, ranks: Ranks, now_s: float) -> None:
        """The newest version still holds."""
        ledger = self._ledger
        moment, entries = ledger.versions[-1].moment, ledger.entries
        moment = replace(moment, until_s=now_s - ledger.began_s, last_step=ranks.steps)
        ledger.versions[-1] = Version(moment, entries)
        if moment.basis in (Basis.PAUSE, Basis.PATTERN) and ranks.passed_ns > self._kept_ns:
            self._confirm(Basis.STEP, ranks)
        self._pauses.settle()

    def _drop_fallback(self) -> None:
        if self._ledger.fallback is not None:
            self._ledger.fallback = None
            self._ledger.revision += 1

    # --- once they have ended ---

    def assess(self, scripts: Scripts) -> Left:
        """Whether the scripts have ended in the middle of a save. Without evidence for that, they have not."""
        ledger, ranks, changes = self._ledger, self._boundaries.read(), self.finder.find()
        if scripts is Scripts.DONE:
            return Left(changes, Basis.END)
        since_ns = max(ranks.passed_ns, ranks.declared_ns, ledger.accepted_ns)
        if not changes.has_save:
            return Left(changes, ledger.versions[-1].moment.basis)
        if changes.saved_ns < since_ns:
            known = {ranks.passed_ns: Basis.STEP, ranks.declared_ns: Basis.DECLARATION}
            if not ledger.declares or changes.saved_ns < ranks.declared_ns:
                return Left(changes, known.get(since_ns, ledger.accepted))
        save = changes.save_since(since_ns)
        first_ns = min((one.modified_ns for one in save if one.modified_ns), default=0)
        torn = self.finder.torn(changes, since_ns)
        if scripts is Scripts.STOPPED:
            torn = [path for path in torn if self.finder.is_complete(path) is False]
            # A save in answer to a stop may be unlike all before.
            if not torn and self._writers.chose_to_write(first_ns):
                return Left(changes, Basis.END)
        is_repeated = saves.is_repeated(save, ledger.saves)
        doubt = f"{min(torn)} was being written" if torn else self._doubt(changes, ranks, since_ns)
        is_first = (
            scripts is Scripts.KILLED and not is_repeated and _age_s(changes.saved_ns) < QUIET_S
        )
        if not doubt and is_first and (directory := saves.numbered_directory(save)):
            doubt = f"{directory}/ was being filled"
        return Left(changes, Basis.PATTERN if is_repeated else Basis.PAUSE, doubt, torn)

    def keep_left(self, left: Left, *, copies_ongoing: bool = True, is_final: bool = True) -> bool:
        """Make what the scripts have left the newest version; False where that cannot be done.

        Args:
            is_final: all scripts of the node have ended.
        """
        ranks, now_s, changes = self._boundaries.read(), time.monotonic(), left.changes
        if changes.has_save or (changes and copies_ongoing):
            entries = self._capture(partial(self.capturer.capture, changes))
            if entries is None and self.problem is None:  # as after a directory was left out
                changes = self.finder.find()
                entries = self._capture(partial(self.capturer.capture, changes))
            if entries is None:
                return False
            self._record(changes, entries, left.basis, ranks, now_s)
        self._prolong(ranks, now_s)
        moment = self._ledger.versions[-1].moment
        basis = Basis.END if left.basis is Basis.END else moment.basis
        self._ledger.versions[-1] = Version(
            replace(moment, basis=basis, is_final=is_final), self._ledger.entries
        )
        self._ledger.revision += 1
        return True

    def withdraw_presumed(self) -> None:
        """A save was cut short. A version that no step has followed may be its first half."""
        ledger = self._ledger
        at = len(ledger.versions) - 1
        if ledger.versions[at].moment.last_step:
            newest = ledger.entries
            ledger.versions = ledger.versions[: fallback_in(ledger.moments, at) + 1]
            ledger.settled = {
                path: stamp
                for path, stamp in ledger.settled.items()
                if newest.get(path) == ledger.entries.get(path)
            }
            ledger.revision += 1

    def _doubt(self, changes: Changes, ranks: Ranks, since_ns: int) -> str:
        if self._ledger.declares:
            return "distroml.saved() was not called after the last write"
        if _age_s(changes.saved_ns) >= PATIENCE_S:
            return ""
        if ranks.is_saving and self._ledger.versions[-1].moment.basis is not Basis.PAUSE:
            return "a thread was saving"
        return self._unlike_before(changes, since_ns)

    def _unlike_before(self, changes: Changes, since_ns: int) -> str:
        ledger, save = self._ledger, changes.save_since(since_ns)
        if path := saves.awaited(save, ledger.saves):
            return f"{path.replace('#', '*')} had yet to follow, going by earlier saves"
        if path := saves.shrunk(save, ledger.entries):
            return f"{path} was much smaller than before"
        deleted = [path for path, at_ns in changes.deleted.items() if at_ns >= since_ns]
        if not save and (
            path := saves.unreplaced(
                deleted, [*changes.listing.files, *changes.listing.directories]
            )
        ):
            return f"{path} was deleted, and nothing had taken its place"
        return ""

    # --- versions ---

    def _capture(self, capture: Callable[[], Entries | None]) -> Entries | None:
        try:
            entries, self.problem = capture(), None
        except OSError as error:
            self._retry_s, self.problem = time.monotonic() + RETRY_S, error
            self._notices.say(
                "room",
                f"the newest files are not kept, and would be lost with this node: {error.strerror or error}. "
                "Make room, or leave out with 'keep' what is not needed.",
            )
            return None
        return entries

    def _record(
        self, changes: Changes, entries: Entries, basis: Basis, ranks: Ranks, now_s: float
    ) -> None:
        ledger, until_s = self._ledger, now_s - self._ledger.began_s
        ledger.revision += 1
        self.has_unkept_save = self.is_waiting = False
        if not changes.has_save:
            ledger.versions[-1] = Version(ledger.versions[-1].moment, entries)
            if basis is Basis.DECLARATION:
                self._confirm(basis, ranks)
            return
        # Other nodes have written their shares by the time of a boundary, not by that of this node's last write.
        is_at_boundary, last = basis is Basis.STEP, ledger.versions[-1].moment
        since_s = (
            until_s
            if is_at_boundary
            else time.monotonic() - ledger.began_s - _age_s(changes.saved_ns)
        )
        moment = Moment(
            basis=basis,
            since_s=max(since_s, last.until_s),
            until_s=until_s,
            first_step=ranks.steps + (not is_at_boundary),
            last_step=ranks.steps,
        )
        ledger.versions.append(Version(moment, entries))
        self._kept_ns = changes.saved_ns
        self._pauses.settle()
        self._confirm(basis, ranks)

    def _confirm(self, basis: Basis, ranks: Ranks) -> None:
        """Say why the newest version is whole, and learn from it how the scripts save."""
        ledger = self._ledger
        *earlier, newest = ledger.versions
        if not earlier:
            return
        # Where steps tell, a presumed version may have been the first half of this save.
        is_sure = basis is not Basis.PAUSE or not ranks.training
        whole = [
            one for one in earlier if one.moment.basis is not Basis.PAUSE or not ranks.training
        ]
        pattern = saves.pattern_of(
            self._save_between((whole or earlier)[-1].entries, newest.entries)
        )
        if is_sure:
            ledger.saves = saves.with_pattern(ledger.saves, pattern)
        moment = replace(newest.moment, basis=basis, pattern=saves.checksum(pattern))
        ledger.versions[-1] = Version(moment, newest.entries)
        ledger.revision += 1

    def _save_between(self, before: Entries, after: Entries) -> list[Written]:
        ongoing = self._ledger.logs | self._ledger.in_place
        return [
            Written(f"{path}/") if one.is_directory else Written(path, one.modified_ns)
            for path, one in after.items()
            if path not in ongoing
            and (path not in before if one.is_directory else one != before.get(path))
        ]


def _age_s(changed_ns: int) -> float:
    return max(0.0, (time.time_ns() - changed_ns) / 1e9)


def _size_bytes(changes: Changes, paths: Collection[str]) -> int:
    return sum(stamp.size_bytes for path, stamp in changes.ongoing.items() if path in paths)
