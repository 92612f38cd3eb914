"""Puts the tests into the order in which a build tries to run them.

The required tests come first, then those that a change concerns, then those that have waited longest. A long file is
cut into groups, and each further group counts as one step further from the change. One file can therefore not take the
time of all others.
"""

from __future__ import annotations

import hashlib
import math
import statistics
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from enum import IntEnum
from typing import NamedTuple

from tests.ci.listing import DEPLOY
from tests.ci.needs import Lane, lane_of
from tests.ci.relevance import Relevance
from tests.suite.record import Entry
from tests.suite.tiers import INTEGRATION, SLOW

GROUP_S = 120.0
"""The longest group of a file's tests, unless one test is longer."""
CHANGED_SHARE = 0.8
"""The share of the time that changed tests may take before those that have waited longest get their turn.

A change often concerns hours of tests. Without this limit, the tests of parts that never change would never run.
"""
UNKNOWN_S = {INTEGRATION: 10.0, SLOW: 25.0, DEPLOY: 40.0}
"""The expected duration of a test in a file of which nothing is recorded."""
_HOUR_S = 3600
"""Passes within one hour count as equally old, which keeps the tests of one earlier run in their order."""


class Reason(IntEnum):
    REQUIRED = 0
    FAILED = 1
    CHANGED = 2
    WAITING = 3


class Candidate(NamedTuple):
    """A test that the build may run."""

    test: str
    tier: str
    seconds: float
    reason: Reason
    change: Relevance | None = None
    passed_at: int = 0
    targets: tuple[str, ...] = ()
    position: int = 0
    """The test's place in the order of collection."""


class Group(NamedTuple):
    """Tests of one file that run together, so that they share its fixtures."""

    file: str
    reason: Reason
    targets: tuple[str, ...]
    candidates: tuple[Candidate, ...]
    number: int = 0
    """How many groups of the same file and reason come before this one."""

    @property
    def seconds(self) -> float:
        return sum(candidate.seconds for candidate in self.candidates)

    @property
    def lane(self) -> Lane:
        return lane_of(self.file)


class Plan(NamedTuple):
    """A build's two phases, each in its order and with its number of processes.

    The required tests have the machine to themselves, since one that is slower than the record needs all its time for them.
    """

    required: list[Group]
    others: list[Group]
    required_jobs: int
    jobs: int


def file_of(test: str) -> str:
    return test.partition("::")[0]


def expected_seconds(tiers: Mapping[str, str], record: Mapping[str, Entry]) -> dict[str, float]:
    """Estimate each test's duration from its own record, or else from that of its other cases or of its file."""
    known = {
        test: entry.seconds * (2 if entry.outcome == "interrupted" else 1)
        for test, entry in record.items()
        if test in tiers and entry.outcome != "skipped"
    }
    alike: defaultdict[str, list[float]] = defaultdict(list)
    for test, seconds in known.items():
        alike[test.partition("[")[0]].append(seconds)
        alike[file_of(test)].append(seconds)

    def estimate(test: str) -> float:
        others = alike[test.partition("[")[0]] or alike[file_of(test)]
        return statistics.fmean(others) if others else UNKNOWN_S[tiers[test]]

    return {test: known[test] if test in known else estimate(test) for test in tiers}


def plan(candidates: Iterable[Candidate], seconds: float, jobs: int, cores: int, seed: str) -> Plan:
    """Order all tests for a build that has ``jobs`` processes on ``cores`` cores for so many seconds.

    ``seed`` breaks ties, so that builds of different commits choose differently even if no record is kept between them.
    """
    groups = sorted(_groups(candidates), key=lambda group: _priority(group, seed))
    required, groups = _take(groups, Reason.REQUIRED, math.inf, jobs)
    failed, groups = _take(groups, Reason.FAILED, math.inf, jobs)
    # A required test keeps a core busy by itself. Any more of them would only keep more nodes alive for longer.
    required_jobs = min(jobs, cores)
    required_s = _cost(required, required_jobs) / required_jobs
    left_s = (seconds - required_s) * jobs - _cost(failed, jobs)
    changed, groups = _take(groups, Reason.CHANGED, left_s * CHANGED_SHARE, jobs)
    waiting, groups = _take(groups, Reason.WAITING, left_s - _cost(changed, jobs), jobs)
    others = _alone_first(failed + changed + waiting) + groups
    return Plan(_alone_first(required), others, required_jobs, jobs)


def _alone_first(groups: Iterable[Group]) -> list[Group]:
    """Move the groups that need an empty machine to the start of a phase, where waiting for one costs nothing."""
    return sorted(groups, key=lambda group: group.lane is not Lane.ALONE)


def _groups(candidates: Iterable[Candidate]) -> Iterator[Group]:
    alike: defaultdict[tuple[str, Reason, tuple[str, ...]], list[Candidate]] = defaultdict(list)
    for candidate in candidates:
        alike[file_of(candidate.test), candidate.reason, candidate.targets].append(candidate)
    for key, members in alike.items():
        # The integration tier has one case of each matrix.
        members.sort(key=lambda candidate: (candidate.passed_at // _HOUR_S, candidate.tier == SLOW))
        for number, part in enumerate(_cut(members)):
            yield Group(*key, part, number)


def _cut(candidates: Sequence[Candidate]) -> Iterator[tuple[Candidate, ...]]:
    start, seconds = 0, 0.0
    for end, candidate in enumerate(candidates):
        if end > start and seconds + candidate.seconds > GROUP_S:
            yield tuple(candidates[start:end])
            start, seconds = end, 0.0
        seconds += candidate.seconds
    yield tuple(candidates[start:])


def _priority(group: Group, seed: str) -> tuple[object, ...]:
    first = group.candidates[0]
    tie = hashlib.sha256(f"{seed} {first.test}".encode()).digest()
    if group.reason is Reason.CHANGED:
        change = min(candidate.change for candidate in group.candidates if candidate.change)
        return group.reason, change.distance + group.number, change.age, first.passed_at, tie
    if group.reason is Reason.WAITING:
        return group.reason, first.passed_at // _HOUR_S, tie
    return group.reason, -group.seconds, tie


def _take(
    groups: Sequence[Group], reason: Reason, seconds: float, jobs: int
) -> tuple[list[Group], list[Group]]:
    """Split off the first groups with this reason that fit into the time, and return them and the rest."""
    taken, rest = [], []
    for group in groups:
        if group.reason is reason and (cost := _cost([group], jobs)) <= seconds:
            taken.append(group)
            seconds -= cost
        else:
            rest.append(group)
    return taken, rest


def _cost(groups: Iterable[Group], jobs: int) -> float:
    """Return the seconds of a process that these groups take. One that runs alone keeps all processes idle."""
    return sum(group.seconds * (jobs if group.lane is Lane.ALONE else 1) for group in groups)
