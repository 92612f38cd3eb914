"""What the ranks have found when they compared a resume with the lost run, and the line that says it."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from distroml.common.text.quantities import counted, first_of
from distroml.runtime.script.inside.restore.rollback.verification.records import Record, Subject

MAX_NAMED_RANKS: Final = 3
_ORDER: Final[tuple[str, ...]] = ("replay", "before", "round", "after", "weights")
"""The kinds of findings in the order of time, so that a cause comes before its effects."""


class Produced(NamedTuple):
    """The digests of a subject in the new process, and the name of each."""

    names: Sequence[str]
    digests: Sequence[bytes]


class Finding(NamedTuple):
    """The comparisons of one kind."""

    ranks: frozenset[int]
    """The ranks that have made any."""
    fewest: int
    """The fewest that one of them has made."""
    differing: frozenset[int]
    first: str
    """The first difference of the lowest of the ``differing`` ranks."""


class Verdict(NamedTuple):
    """The findings of some ranks, by kind."""

    findings: dict[str, Finding]
    unrecorded: frozenset[int]
    """The ranks whose record is lost."""
    is_open: bool
    """Whether some rank has more to compare."""


def judge(
    rank: int,
    step: int,
    record: Record | None,
    produced: Mapping[Subject, Produced],
    replay: str = "",
    *,
    is_open: bool = False,
) -> Verdict:
    """Return one rank's verdict on its resume from ``step``.

    Args:
        produced: what the rank has produced again of the subjects in its ``record``.
        replay: what has differed while a loader or a loop was pulled forward, if anything.
    """
    differences: dict[str, list[str]] = {"replay": [replay]} if replay else {}
    for subject, now in produced.items():
        if record and now.digests:
            difference = _difference(step, subject, record[subject], now)
            differences.setdefault(subject.kind, []).append(difference)
    own, findings = frozenset([rank]), {}
    for kind, found in differences.items():
        first = next(filter(None, found), "")
        findings[kind] = Finding(own, len(found), own if first else frozenset(), first)
    return Verdict(findings, own if record is None else frozenset(), is_open)


def merged(verdicts: Sequence[Verdict]) -> Verdict:
    """Return the verdict of the ranks of all ``verdicts`` together."""
    findings = {}
    for kind in _ORDER:
        if found := [verdict.findings[kind] for verdict in verdicts if kind in verdict.findings]:
            firsts = [(min(finding.differing), finding.first) for finding in found if finding.first]
            findings[kind] = Finding(
                _union(finding.ranks for finding in found),
                min(finding.fewest for finding in found),
                _union(finding.differing for finding in found),
                min(firsts)[1] if firsts else "",
            )
    unrecorded = _union(verdict.unrecorded for verdict in verdicts)
    return Verdict(findings, unrecorded, any(verdict.is_open for verdict in verdicts))


def line(verdict: Verdict, step: int, rank_count: int, *, is_exact: bool) -> str:
    """Return what the log says about a resume from ``step``.

    Args:
        is_exact: whether the kernels are deterministic, so that weights were to be compared.
    """
    findings = {kind: verdict.findings[kind] for kind in _ORDER if kind in verdict.findings}
    differing = [kind for kind, finding in findings.items() if finding.differing]
    same = {kind: finding for kind, finding in findings.items() if kind not in differing}
    clauses = [f"the same as before: {_listed(same, step, rank_count)}"] if same else []
    if verdict.unrecorded:
        clauses.append(f"no digests are left of {_ranks(verdict.unrecorded)}")
    if not is_exact:
        clauses.append("weights are not compared without torch.use_deterministic_algorithms(True)")
    if not differing:
        head = "is checked" if same else "is not checked, since nothing could be compared"
        return "; ".join([f"the resume from step {step} {head}", *clauses])
    # A later batch that differs too is no news.
    named = [kind for kind in differing if kind != "after" or "before" not in differing]
    places = _places([findings[kind] for kind in named])
    last = max(findings, key=_ORDER.index)
    if "replay" not in differing and last in same and len(same[last].ranks) == rank_count:
        meaning = "The training may not depend on it"
    else:
        meaning = "The script may have state that DistroML cannot see, or may never repeat"
    head = f"the resume from step {step} differs from the lost run: {places}"
    return f"{'; '.join([head, *clauses])}. {meaning}. The run goes on."


def first_difference(verdict: Verdict) -> str:
    """Return the earliest thing that differs, with its ranks, or an empty string."""
    found = [verdict.findings[kind] for kind in _ORDER if kind in verdict.findings]
    return _places([finding for finding in found if finding.differing][:1])


def _difference(step: int, subject: Subject, before: Sequence[bytes], now: Produced) -> str:
    """Return a phrase that names what is not as ``before``, or an empty string."""
    if [*before] == [*now.digests]:
        return ""
    names = []
    if len(before) == len(now.digests):
        names = [name for name, new, old in zip(*now, before, strict=True) if new != old]
    if subject.kind == "weights":
        which = first_of([f"'{name}'" for name in names], 1) or "the number of parameters"
        return f"{which} of the weights after step {subject.number}"
    if subject.kind == "round":
        return f"item {subject.number} of {subject.source}, so a round may be repeated or skipped"
    when = f"in step {step + 1}" if subject.kind == "after" else "the last before the snapshot"
    part = f" (in {first_of(names, 1)})" if any(names) else ""
    return f"batch {subject.number} of {subject.source}{part}, {when}"


def _places(findings: Sequence[Finding]) -> str:
    by_ranks: dict[frozenset[int], list[str]] = {}
    for finding in findings:
        by_ranks.setdefault(finding.differing, []).append(finding.first)
    return "; ".join(
        f"on {_first_of(ranks)}, {'; '.join(what)}" for ranks, what in by_ranks.items()
    )


def _first_of(ranks: Collection[int]) -> str:
    lowest, *others = sorted(ranks)
    return f"rank {lowest}" + (f" (also on {_ranks(others)})" if others else "")


def _listed(same: Mapping[str, Finding], step: int, rank_count: int) -> str:
    """Return what was compared and on which ranks, naming the ranks once for things that the same ones have compared."""
    by_ranks: dict[frozenset[int], list[str]] = {}
    for kind, finding in same.items():
        batches = "1 batch" if finding.fewest == 1 else f"{finding.fewest} batches"
        what = {
            "before": "the last batch",
            "round": "the loop's next number",
            "after": f"{batches} of step {step + 1}",
            "weights": "the weights after the next step",
        }
        by_ranks.setdefault(finding.ranks, []).append(what[kind])
    return ", and ".join(
        f"{_joined(things)} on {'all ranks' if len(ranks) == rank_count else _ranks(ranks)}"
        for ranks, things in by_ranks.items()
    )


def _ranks(ranks: Collection[int]) -> str:
    if len(ranks) > MAX_NAMED_RANKS:
        return counted(len(ranks), "rank")
    return f"rank{'s' * (len(ranks) > 1)} {_joined([*map(str, sorted(ranks))])}"


def _joined(words: Sequence[str]) -> str:
    return " and ".join(filter(None, (", ".join(words[:-1]), words[-1])))


def _union(sets: Iterable[frozenset[int]]) -> frozenset[int]:
    return frozenset[int]().union(*sets)
