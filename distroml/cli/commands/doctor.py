"""``distroml doctor``: what is wrong with a cluster, and what to do."""

from __future__ import annotations

from collections.abc import Iterator

from distroml.cli.context import Ctx
from distroml.client import AsyncClient, Json


def doctor(*, strict: bool = False, ctx: Ctx) -> int:
    """Check voters, nodes, links, disks, certificates, clocks, versions, copies and backups, and suggest fixes.

    It changes nothing, and needs no leader. The exit code is 1 if it finds an error.

    Args:
        strict: exit with 1 for a warning too.
    """
    answer = ctx.run(AsyncClient.doctor)
    ctx.show(answer, *_lines(answer))
    return int(bool(answer["errors"] or (strict and answer["warnings"])))


def _lines(answer: Json) -> Iterator[str]:
    for check, findings in answer["checks"].items():
        if not findings:
            yield f"{'ok':8} {check}"
        for one in findings:
            where = f"node {one['node']}: " if one["node"] else ""
            yield f"{one['severity']:8} {check}: {where}{one['problem']}"
            if one["advice"]:
                yield f"{'':8} {one['advice']}"
    seen = f", as node {answer['seen_from']} sees the cluster" if answer["seen_from"] else ""
    yield ""
    yield f"Errors: {answer['errors']}, warnings: {answer['warnings']}{seen}."
