"""Rates per token and address, shares of streams, and whose address a request has."""

from __future__ import annotations

import contextlib

import pytest

from distroml.errors import ConfigError, TooManyRequests
from distroml.http.server import limits, throttling
from distroml.http.server.addresses import client_address, parse_proxies
from distroml.http.server.limits import HttpSettings
from distroml.http.server.throttling import RateLimit
from distroml.model.accounts import Role
from tests.http.callers import headers_of
from tests.http.node import MemoryNode, served

ONE_REQUEST = 0.001
"""A rate at which no test lasts long enough for a second request."""


def passing(limit: RateLimit, now_s: float, key: str = "ci") -> int:
    """How many of a hundred requests at one moment pass."""
    before = limit.refused
    for _ in range(100):
        with contextlib.suppress(TooManyRequests):
            limit.take(key, now_s)
    return 100 - (limit.refused - before)


def test_a_burst_passes_and_then_the_rate() -> None:
    limit = RateLimit("token", 2)
    assert [passing(limit, now_s) for now_s in (0, 0.25, 0.5, 2.5, 1000)] == [20, 0, 1, 4, 20]
    assert passing(RateLimit("token", 0), 0) == 100


def test_request_passes_after_waiting_for_retry_after() -> None:
    limit = RateLimit("token", 0.3)
    passing(limit, 0)
    with pytest.raises(TooManyRequests) as refused:
        limit.take("ci", 0)
    assert passing(limit, refused.value.extra["retry_after_s"]) == 1


def test_quiet_callers_are_forgotten_before_busy_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(throttling, "MAX_BUCKETS", 2)
    limit = RateLimit("address", 1)
    keys = ("busy", "quiet", "busy", "new", "busy", "quiet")
    assert [passing(limit, 0, key) for key in keys] == [10, 10, 0, 10, 0, 10]


@pytest.mark.parametrize(
    ("peer", "forwarded_for", "client"),
    [
        ("192.0.2.1", ["192.0.2.2"], "192.0.2.1"),
        ("10.0.0.1", [], "10.0.0.1"),
        ("10.0.0.1", ["192.0.2.9, 192.0.2.2", "10.0.0.2"], "192.0.2.2"),
        ("::ffff:10.0.0.1", ["192.0.2.2:4711"], "192.0.2.2"),
        ("10.0.0.1", ["[2001:db8::1]:4711"], "2001:db8::1"),
        ("10.0.0.1", ["192.0.2.9, unknown"], "10.0.0.1"),
    ],
)
def test_only_trusted_proxies_are_believed(
    peer: str, forwarded_for: list[str], client: str
) -> None:
    assert client_address(peer, forwarded_for, parse_proxies("10.0.0.0/24, ::1")) == client


def test_a_proxy_is_given_by_its_address() -> None:
    with pytest.raises(ConfigError, match=r"trusted_proxies: 'lb\.example'"):
        parse_proxies("lb.example")


async def test_a_token_over_its_rate_hinders_no_other() -> None:
    node = MemoryNode(HttpSettings(token_rate_per_s=ONE_REQUEST))
    busy, other = headers_of(node, Role.SUBMIT), headers_of(node, Role.READ)
    async with served(node) as api:
        assert (await api.get("/api/jobs", headers=busy)).status == 200
        refused = await api.call("POST", "/api/jobs", json={}, headers=busy)
        assert (refused.status, node.state().jobs) == (429, {})
        assert int(refused.headers["Retry-After"]) == refused.json["retry_after_s"] > 1
        metrics = await api.get("/metrics", headers=other)
        assert b'distroml_http_throttled_total{limit="token"} 1.0' in metrics.body


@pytest.mark.parametrize(("proxies", "last"), [("127.0.0.1", 200), ("", 429)])
async def test_an_ipv6_network_is_one_address(proxies: str, last: int) -> None:
    settings = HttpSettings(address_rate_per_s=ONE_REQUEST, trusted_proxies=parse_proxies(proxies))
    async with served(MemoryNode(settings)) as api:
        statuses = [
            (await api.get("/api/jobs", headers={"X-Forwarded-For": address})).status
            for address in ("2001:db8::1", "2001:db8::2", "2001:db8:0:1::1")
        ]
        assert statuses == [200, 429, last]


async def test_addresses_are_limited_once_there_are_accounts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "ADDRESS_RATE_PER_S", ONE_REQUEST)
    paths = ("/api/jobs", "/api/jobs", "/nothing", "/health", "/ready")
    async with served(MemoryNode()) as api:
        assert [(await api.get(path)).status for path in paths] == [200, 200, 404, 200, 200]
        headers_of(api.node, Role.READ)
        assert [(await api.get(path)).status for path in paths] == [401, 429, 429, 200, 200]


async def test_no_caller_gets_all_streams() -> None:
    node = MemoryNode(HttpSettings(streams_max=4))
    greedy, other = headers_of(node, Role.READ), headers_of(node, Role.READ)
    async with served(node) as api, contextlib.AsyncExitStack() as streams:
        url = f"{api.base}/api/jobs/{node.submit()}/events"
        statuses = [
            (await streams.enter_async_context(api.http.get(url, headers=headers))).status
            for headers in (greedy, greedy, greedy, other)
        ]
    assert statuses == [200, 200, 429, 200]


async def test_external_workers_are_limited_except_for_heartbeats() -> None:
    node = MemoryNode(HttpSettings(token_rate_per_s=ONE_REQUEST))
    headers, group = headers_of(node, Role.SUBMIT), "/api/worker-groups/g"
    worker = {"rank": 0, "session": "0a"}
    joining = worker | {"worker_id": "w", "world_size": 1}
    async with served(node) as api:
        statuses = [
            (await api.call("POST", f"{group}/{verb}", json=body, headers=headers)).status
            for verb, body in (("register", joining), ("register", joining), ("heartbeat", worker))
        ]
    assert statuses == [200, 429, 200]
