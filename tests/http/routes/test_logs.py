"""Paging, searching and downloading logs over HTTP."""

from __future__ import annotations

from pathlib import Path

import pytest

from distroml.client import AsyncClient
from distroml.http.routes.logs import MAX_PAGE_LINES
from distroml.http.services import LogLine
from distroml.runtime.history.storage.limits import HistoryLimits
from tests.http.node import Api

T0 = 1_700_000_000.1234


def line(text: str, at: float = 0.0, rank: int = 0, generation: int = 1) -> LogLine:
    return LogLine(generation=generation, rank=rank, at=T0 + at, line=text)


async def test_a_match_leads_to_its_context(api: Api) -> None:
    job_id = api.node.submit()
    api.node.history.add(job_id, line("before"), line("An Error", 1, rank=1), line("after", 2))
    async with AsyncClient(api.base) as client:
        (match,) = (await client.log_page(job_id, text="error"))["lines"]
        assert not (await client.log_page(job_id, text="error", match_case=True))["lines"]
        later = await client.log_page(job_id, line=match["id"], direction="forward")
        earlier = await client.log_page(job_id, cursor=later["before"])
    assert [one["line"] for one in earlier["lines"]] == ["before"]
    assert [one["line"] for one in later["lines"]] == ["An Error", "after"]
    assert (later["more"], later["kept_lines"], later["complete"]) == (False, 3, True)
    query = {"at": match["at"], "direction": "forward"}
    shown = (await api.get(f"/api/jobs/{job_id}/logs/lines", params=query)).json
    assert shown["lines"][0] == match


@pytest.mark.parametrize(
    ("query", "status", "field"),
    [
        ("cursor=nonsense", 400, "cursor"),
        ("line=1.0.x", 400, "line"),
        ("line=1.0.5.abcd", 404, "line"),
        ("line=1.0.5.abcd&at=2026-01-01T00:00:00Z", 400, "at"),
        ("since=2026-01-02T00:00:00Z&until=2026-01-01T00:00:00Z", 400, "until"),
        ("since=2026-01-02T00:00:00", 400, "since"),
        ("limit=0", 400, "limit"),
    ],
)
async def test_bad_queries_name_their_parameter(
    api: Api, query: str, status: int, field: str
) -> None:
    reply = await api.get(f"/api/jobs/{api.node.submit()}/logs/lines?{query}")
    assert (reply.status, reply.json["field"]) == (status, field)


async def test_a_download_has_all_pages_as_plain_text(api: Api, tmp_path: Path) -> None:
    job_id, count = api.node.submit(), 2 * MAX_PAGE_LINES + 1
    api.node.history.add(job_id, *(line(f"step {number}") for number in range(count)))
    api.node.history.add(job_id, line("\x1b[31mred\x1b[0m\tü\x07", 1, rank=1, generation=2))
    async with AsyncClient(api.base) as client:
        await client.download_logs(job_id, tmp_path / "all")
        await client.download_logs(job_id, tmp_path / "none", text="absent")
    lines = (tmp_path / "all").read_text().splitlines()
    assert lines[:2] == ["--- generation 1 ---", "2023-11-14T22:13:20.123Z [0] step 0"]
    assert lines[-2:] == ["--- generation 2 ---", "2023-11-14T22:13:21.123Z [1] red\tü\ufffd"]
    assert len(lines) == count + 3
    assert (tmp_path / "none").read_text() == ""


async def test_a_download_says_that_lines_were_dropped(api: Api) -> None:
    api.node.history.stored_logs.limits = HistoryLimits(segment_bytes=1, log_stream_bytes=100_000)
    job_id = api.node.submit()
    api.node.history.add(job_id, *(line("x" * 1000) for _ in range(200)))
    reply = await api.get(f"/api/jobs/{job_id}/logs/download?rank=0")
    assert reply.body.startswith(b"--- older lines were dropped")
    assert reply.headers["Content-Disposition"] == f'attachment; filename="{job_id}-rank-0.log"'
