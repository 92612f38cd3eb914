"""``distroml doctor``: diagnose a cluster and suggest fixes."""

from __future__ import annotations

from collections.abc import Iterator

from distroml.cli.context import Ctx
from distroml.client import AsyncClient
from distroml.client.calls.doctor import DoctorReport


def doctor(*, strict: bool = False, ctx: Ctx) -> int:
    """Check voters, nodes, GPUs, links, disks, certificates, clocks, versions, copies and backups, and suggest fixes.

    It changes nothing, and needs no leader. The exit code is 1 if it finds an error.

    Args:
        strict: exit with 1 for a warning too.
    """
    report = ctx.run(AsyncClient.doctor)
    ctx.show(report, *_lines(report))
    return int(bool(report["errors"] or (strict and report["warnings"])))


def _lines(report: DoctorReport) -> Iterator[str]:
    for check, findings in report["checks"].items():
        if not findings:
            yield f"{'ok':8} {check}"
        for finding in findings:
            where = f"node {finding['node']}: " if finding["node"] else ""
            yield f"{finding['severity']:8} {check}: {where}{finding['problem']}"
            if finding["advice"]:
                yield f"{'':8} {finding['advice']}"
    seen = f", as node {report['seen_from']} sees the cluster" if report["seen_from"] else ""
    yield ""
    yield f"Errors: {report['errors']}, warnings: {report['warnings']}{seen}."
