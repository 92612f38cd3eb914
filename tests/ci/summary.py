"""Says what a build ran and what it left out, and whether it passed."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from tests.ci.planning import Candidate, Reason, file_of
from tests.ci.running import Results

_TITLES = {
    Reason.REQUIRED: "required in every build",
    Reason.FAILED: "failed in their last run",
    Reason.CHANGED: "concerned by a change since their last pass",
    Reason.WAITING: "concerned by no change",
}


class Summary(NamedTuple):
    lines: list[str]
    has_passed: bool


def summarize(candidates: Sequence[Candidate], results: Results, warning: str = "") -> Summary:
    """Judge a build: it fails if a test or a task failed, or if a required test did not finish."""
    outcomes = {test: entry.outcome for test, entry in results.entries.items()}
    left_out = [one for one in candidates if outcomes.get(one.test, "interrupted") == "interrupted"]
    problems = [
        *(f"Failed: {test}" for test, outcome in outcomes.items() if outcome == "failed"),
        *(f"Failed: {error}" for error in results.errors),
        *(
            f"Failed: {candidate.test} is required in every build, but did not finish."
            for candidate in left_out
            if candidate.reason is Reason.REQUIRED
        ),
    ]
    lines = []
    for reason in reversed(Reason):
        lines += _by_file(reason, [one for one in left_out if one.reason is reason])
    lines += [
        f"Interrupted at the deadline: {test}"
        for test, outcome in outcomes.items()
        if outcome == "interrupted"
    ]
    missed = Counter(candidate.reason for candidate in left_out)
    for reason, count in sorted(Counter(candidate.reason for candidate in candidates).items()):
        lines.append(f"Ran {count - missed[reason]} of {count} tests {_TITLES[reason]}.")
    lines += [warning] if warning else []
    counts = Counter(outcomes.values())
    total = f"{counts['passed']} passed, {len(problems)} failed, {counts['skipped']} skipped"
    return Summary([*lines, *problems, total], not problems)


def _by_file(reason: Reason, left_out: Sequence[Candidate]) -> Iterator[str]:
    if not left_out:
        return
    yield f"Left out, {_TITLES[reason]}: {_amount(left_out)}"
    files: defaultdict[str, list[Candidate]] = defaultdict(list)
    for candidate in left_out:
        files[file_of(candidate.test)].append(candidate)
    for file, candidates in sorted(files.items()):
        change = min((one.change for one in candidates if one.change), default=None)
        yield f"  {file}: {_amount(candidates)}" + (f" ({change.path})" if change else "")


def _amount(candidates: Sequence[Candidate]) -> str:
    minutes = sum(candidate.seconds for candidate in candidates) / 60
    return f"{len(candidates)} test{'s' * (len(candidates) != 1)}, about {minutes:.1f} min"
