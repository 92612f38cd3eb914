"""How a node serves the dashboard's files. No browser is needed."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest

from distroml.cli.report.page import html
from tests.http.node import MemoryNode, served

ROOT = Path(__file__).parents[2]
BUILT = ROOT / "distroml/http/dashboard"
FILES = sorted((BUILT / "static").iterdir())


def test_all_dashboard_files_are_included_in_the_wheel() -> None:
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]
    patterns = settings["package-data"]["distroml"]
    assert {*BUILT.rglob("*.*"), *html.BUILT.iterdir()} <= {
        path for one in patterns for path in (ROOT / "distroml").glob(one)
    }


async def test_static_files_are_sent_unless_the_etag_matches() -> None:
    async with served(MemoryNode()) as api:
        for file in FILES:
            path = f"/static/{file.name}"
            first = await api.call("GET", path, headers={"If-None-Match": '"older"'})
            assert (first.status, first.body) == (200, file.read_bytes())
            again = await api.call("GET", path, headers={"If-None-Match": first.headers["ETag"]})
            assert (again.status, again.headers["Cache-Control"]) == (304, "no-cache")


@pytest.mark.parametrize(
    ("accepted", "coding"),
    [("br, GZIP;q=0.5", "gzip"), ("identity", None), ("gzip; q=0.0, br", None)],
)
async def test_page_compression_follows_accept_encoding(accepted: str, coding: str | None) -> None:
    async with served(MemoryNode()) as api:
        response = await api.call("GET", "/", headers={"Accept-Encoding": accepted})
    assert response.headers.get("Content-Encoding") == coding
    assert response.body == (BUILT / "index.html").read_bytes()


async def test_no_other_file_is_served() -> None:
    async with served(MemoryNode()) as api:
        for name in ("missing.js", "..%2Fapp.py"):
            assert (await api.get(f"/static/{name}")).status == 404


async def test_the_policy_allows_nothing_inline_and_nothing_from_elsewhere() -> None:
    async with served(MemoryNode()) as api:
        headers = (await api.get("/")).headers
    assert headers["Content-Type"] == "text/html; charset=utf-8"
    policy = dict(rule.split(" ", 1) for rule in headers["Content-Security-Policy"].split("; "))
    assert policy.pop("require-trusted-types-for") == "'script'"
    assert policy.pop("img-src") == "'self' data:"
    assert policy["default-src"] == policy["frame-ancestors"] == "'none'"
    assert set(policy.values()) == {"'none'", "'self'"}
