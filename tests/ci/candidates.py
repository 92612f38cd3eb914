"""Gathers for each test why a build should run it, how long it takes, and what it needs."""

from __future__ import annotations

import functools
from collections.abc import Collection, Mapping
from pathlib import Path

from tests.ci.changes import changes_since
from tests.ci.imports import Imports
from tests.ci.needs import targets_for
from tests.ci.planning import Candidate, Reason, expected_seconds, file_of
from tests.ci.relevance import Relevance, nearest_change
from tests.suite.record import Entry


def gather(
    root: Path,
    tiers: Mapping[str, str],
    record: Mapping[str, Entry],
    required: Collection[str],
    release: str,
) -> list[Candidate]:
    """Describe the tests of ``tiers``.

    Each test is compared with the commit at which it last passed, so a change still counts for a test that earlier
    builds left out. If this clone does not know such a commit, the changes since ``release`` count.
    """
    imports = Imports(root)
    helpers = functools.cache(imports.helpers)
    changes = functools.cache(functools.partial(changes_since, root))

    @functools.cache
    def change_for(file: str, commit: str) -> Relevance | None:
        if not commit or (changed := changes(commit)) is None:
            changed = changes(release) or {}
        return nearest_change(file, imports.direct(file) | helpers(file), changed)

    candidates = []
    for position, (test, seconds) in enumerate(expected_seconds(tiers, record).items()):
        file, entry = file_of(test), record.get(test)
        change = change_for(file, entry.passed_commit if entry else "")
        if test in required:
            reason = Reason.REQUIRED
        elif entry and entry.outcome == "failed":
            reason = Reason.FAILED
        else:
            reason = Reason.CHANGED if change else Reason.WAITING
        targets = targets_for(file, tiers[test], helpers(file))
        passed_at = entry.passed_at if entry else 0
        candidates.append(
            Candidate(test, tiers[test], seconds, reason, change, passed_at, targets, position)
        )
    return candidates
