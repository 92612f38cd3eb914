"""From credentials to a caller, with clocks that the test moves."""

from __future__ import annotations

import asyncio
import math

import pytest
from aiohttp.test_utils import make_mocked_request
from msgspec.structs import replace

from distroml.consensus.state import decode_state, encode_state
from distroml.errors import TooManyRequests, Unauthorized, Unavailable
from distroml.http.auth import attempts, lease
from distroml.http.auth.authenticator import USE_RESOLUTION_S, Authenticator, LastToken
from distroml.model.accounts import ANYBODY, Caller
from distroml.model.commands.accounts import InstallAdminToken, RecordTokenUse, RevokeToken
from distroml.security import tokens
from tests.http.auth.tokens import bearer, found, id_of, make_token
from tests.http.node import WAIT_S, MemoryNode


class Clocked(Authenticator):
    now = 1e6

    def __init__(self, node: MemoryNode) -> None:
        super().__init__(node, clock=lambda: self.now, monotonic=lambda: self.now)
        node.replica.listen(self.applied)

    async def ask(
        self, token: str, address: str = "10.0.0.7", max_age_s: float = lease.LEASE_S
    ) -> Caller:
        request = make_mocked_request("GET", "/", headers=bearer(token))
        return await self.authenticate(request, address, max_age_s=max_age_s)


@pytest.fixture
def auth(node: MemoryNode, monkeypatch: pytest.MonkeyPatch) -> Clocked:
    monkeypatch.setattr(lease, "RETRY_PAUSE_S", 0)
    return Clocked(node)


async def test_a_token_that_was_copied_wrongly_is_not_echoed(
    node: MemoryNode, auth: Clocked
) -> None:
    token = found(node)
    for wrong in ("", token[:-1], token[:-8] + "0" * 8, token + "é"):
        with pytest.raises(Unauthorized, match="not a complete token") as refused:
            await auth.ask(wrong)
        assert token[-30:-10] not in refused.value.detail


async def test_a_connection_is_trusted_no_longer_than_its_token(
    node: MemoryNode, auth: Clocked
) -> None:
    token = make_token(node, {"default": "read"}, expires_at=1e12)
    request, last = make_mocked_request("GET", "/", headers=bearer(token)), LastToken()
    caller = await auth.authenticate(request, "10.0.0.7", last=last)
    assert auth.recognize(request, last, lease.LEASE_S) == caller
    for headers in ({}, bearer(token[:-1]), bearer(token + "é")):
        other = make_mocked_request("GET", "/", headers=headers)
        assert auth.recognize(other, last, lease.LEASE_S) is None
    auth.now += lease.LEASE_S + 1
    assert auth.recognize(request, last, lease.LEASE_S) is None
    auth.now = 1e12
    with pytest.raises(Unauthorized, match="expired"):
        auth.recognize(request, last, math.inf)
    node.apply(RevokeToken(token_id=id_of(token)))
    assert auth.recognize(request, last, math.inf) is None


async def test_the_whole_hash_has_to_match(node: MemoryNode, auth: Clocked) -> None:
    token = tokens.new_token()
    node.apply(InstallAdminToken(token_id=id_of(token), sha256=id_of(token) * 4, node="a"))
    with pytest.raises(Unauthorized, match="no such token"):
        await auth.ask(token)


async def test_wrong_tokens_are_limited_and_lock_nobody_out(
    node: MemoryNode, auth: Clocked
) -> None:
    valid, wrong = found(node), tokens.new_token()
    for _ in range(attempts.MAX_FAILURES):
        with pytest.raises(Unauthorized):
            await auth.ask(wrong)
    auth.now += 15
    with pytest.raises(TooManyRequests) as refused:
        await auth.ask(wrong)
    assert refused.value.extra["retry_after_s"] == 45
    assert (await auth.ask(valid)).name == "admin"
    with pytest.raises(Unauthorized):
        await auth.ask(wrong, "10.0.0.8")
    auth.now += 45
    with pytest.raises(Unauthorized):
        await auth.ask(wrong)


async def test_a_token_from_another_node_works_at_once(node: MemoryNode, auth: Clocked) -> None:
    await auth.ask(found(node))
    before, token = node.state(), make_token(node, {"default": "read"})
    after, node.replica.state, node.barriers = node.state(), before, 0
    node.behind = lambda: setattr(node.replica, "state", after)
    callers = await asyncio.gather(*(auth.ask(token) for _ in range(20)))
    assert {caller.name for caller in callers} == {"researcher"}
    assert node.barriers <= 2


async def test_a_node_that_is_cut_off_soon_trusts_no_token(node: MemoryNode, auth: Clocked) -> None:
    token = found(node)
    caller = await auth.ask(token)
    node.raft_view = replace(node.raft_view, leader=None)
    auth.now += lease.LEASE_S
    assert await auth.ask(token) == caller
    auth.now += 1
    with pytest.raises(Unavailable, match="no leader"):
        await auth.ask(token)
    assert isinstance(await auth.ended(caller), Unavailable)
    assert await auth.ask(token, max_age_s=math.inf) == caller
    node.raft_view = replace(node.raft_view, leader="a")
    assert await auth.ask(token) == caller


@pytest.mark.integration
async def test_longer_reads_do_not_depend_on_a_recent_request(
    node: MemoryNode, auth: Clocked
) -> None:
    token = found(node)
    await auth.keep_lease()
    assert node.barriers == 0
    auth.stale_reads_s = 3600
    await auth.keep_lease()
    node.raft_view = replace(node.raft_view, leader=None)
    auth.now += 3600
    ended = asyncio.create_task(auth.ended(await auth.ask(token, max_age_s=3600)))
    await auth.keep_lease()
    assert not (await asyncio.wait([ended], timeout=0.01))[0]
    auth.now += 1
    with pytest.raises(Unavailable, match="no leader"):
        await auth.ask(token, max_age_s=3600)
    assert isinstance(await asyncio.wait_for(ended, WAIT_S), Unavailable)


async def test_the_name_of_the_cookie_outlasts_the_first_token(
    node: MemoryNode, auth: Clocked, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("distroml.consensus.handlers.accounts.MAX_ENDED_TOKENS", 1)
    token, name = found(node), auth.cookie
    for _ in range(4):
        node.apply(RevokeToken(token_id=id_of(token), force=True))
        token = make_token(node, {"*": "admin"})
    node.replica.state = decode_state(encode_state(node.state()))
    assert auth.cookie == name


async def test_a_node_that_replays_its_log_trusts_no_token(node: MemoryNode, auth: Clocked) -> None:
    node.knows_all = False
    with pytest.raises(Unavailable, match="just started"):
        await auth.ask(found(node), max_age_s=math.inf)


@pytest.mark.parametrize("how", ["revoked", "expired"])
async def test_a_caller_ends_with_the_token(node: MemoryNode, auth: Clocked, how: str) -> None:
    token = make_token(node, {"default": "read"}, expires_at=auth.now + 0.01)
    ended = asyncio.create_task(auth.ended(await auth.ask(token)))
    await asyncio.sleep(0)
    assert not ended.done()
    if how == "revoked":
        node.apply(RevokeToken(token_id=id_of(token)))
    else:
        auth.now += 1
    assert how in (await asyncio.wait_for(ended, WAIT_S)).detail
    with pytest.raises(Unauthorized, match=how):
        await auth.ask(token)


async def test_anonymous_access_ends_when_accounts_are_enabled(
    node: MemoryNode, auth: Clocked
) -> None:
    assert await auth.ask("ignored") is ANYBODY
    ended = asyncio.create_task(auth.ended(ANYBODY))
    await asyncio.sleep(0)
    assert not ended.done()
    found(node)
    assert isinstance(await asyncio.wait_for(ended, WAIT_S), Unauthorized)


async def test_a_use_is_noted_only_when_the_last_is_old(node: MemoryNode, auth: Clocked) -> None:
    token = found(node)
    await auth.ask(token)
    node.apply(RecordTokenUse(used_at=auth.take_uses(10)))
    auth.now += USE_RESOLUTION_S
    await auth.ask(token)
    assert auth.take_uses(10) == {}
    auth.now += 1
    await auth.ask(token)
    assert auth.take_uses(10) == {id_of(token): auth.now}
