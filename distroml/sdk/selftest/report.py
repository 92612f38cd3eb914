"""The shareable report of a self-test."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from msgspec import Struct

from distroml.sdk.selftest.findings import Check, Status


class Report(Struct, frozen=True, kw_only=True):
    """The results of a self-test, as ``--json`` prints them."""

    held: bool
    summary: str
    version: str
    quick: bool
    checks: list[Check]


def report_of(checks: list[Check], *, version: str, quick: bool) -> Report:
    """Summarize the checks in a report, which passes (``held``) if no check failed and at least one finding passed."""
    wrong = [check.name for check in checks if check.status is Status.FAILED]
    counts = Counter(finding.status for check in checks for finding in check.findings)
    tally = ", ".join(f"{status}: {counts[status]}" for status in Status)
    held = not wrong and counts[Status.PASSED] > 0
    verdict = f"Failed: {', '.join(wrong)}" if wrong else "Nothing could be tested"
    if held:
        verdict = "All that could be tested held" if counts[Status.SKIPPED] else "All held"
    summary = f"{verdict} ({tally})."
    return Report(held=held, summary=summary, version=version, quick=quick, checks=checks)


def markdown(report: Report) -> str:
    return "".join(f"{line}\n" for line in _lines(report))


def _lines(report: Report) -> Iterator[str]:
    yield f"# {'Quick self-test' if report.quick else 'Self-test'} of DistroML {report.version}"
    yield f"\n{report.summary}\n"
    yield "| check | result | seconds |\n|---|---|--:|"
    for check in report.checks:
        yield f"| {check.name} | {check.status} | {check.seconds:.0f} |"
    for check in report.checks:
        yield f"\n## {check.title}\n"
        for finding in check.findings:
            error = finding.error.replace("`", "'")
            yield f"- **{finding.status}** {finding.text}" + (f": `{error}`" if error else "")
