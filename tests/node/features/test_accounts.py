"""How a node turns accounts on, wherever it dies."""

from __future__ import annotations

import asyncio
import contextlib
import stat
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from distroml.errors import ConfigError, OutcomeUnknown
from distroml.model.commands import RaiseLevel
from distroml.node.features import admin_token
from distroml.node.features.accounts import MARKER_NAME, NodeAccounts
from distroml.security import tokens
from tests.http.auth.tokens import found, id_of
from tests.http.node import MemoryNode, until


@contextlib.asynccontextmanager
async def running(node: MemoryNode, data_dir: Path, *, auth: bool = True) -> AsyncIterator[None]:
    accounts = NodeAccounts(node, data_dir, auth=auth, token_file=None)
    node.replica.listen(accounts.applied)
    async with asyncio.TaskGroup() as group:
        task = group.create_task(accounts.run())
        yield
        task.cancel()


@pytest.mark.parametrize("applied", [False, True])
async def test_a_node_that_died_goes_on_with_its_candidate(tmp_path: Path, applied: bool) -> None:
    node, final = MemoryNode(), tmp_path / admin_token.FILE_NAME
    node.fault = None if applied else OutcomeUnknown("it died")
    with contextlib.suppress(OutcomeUnknown):
        await admin_token.propose_first(node, tmp_path)
    candidate = (tmp_path / admin_token.CANDIDATE_NAME).read_text()
    async with running(node, tmp_path):
        await until(final.exists, "the token is in its file")
    assert final.read_text() == candidate
    assert stat.S_IMODE(final.stat().st_mode) == 0o600
    assert list(node.state().accounts.tokens) == [id_of(candidate.strip())]


async def test_the_loser_of_the_race_keeps_no_file(tmp_path: Path) -> None:
    node, candidate = MemoryNode(), tmp_path / admin_token.CANDIDATE_NAME
    node.hold = asyncio.Event()
    async with running(node, tmp_path):
        await until(candidate.exists, "it has a candidate")
        winner = found(node)
        node.hold.set()
        await until(lambda: not candidate.exists(), "the candidate is gone")
    assert not (tmp_path / admin_token.FILE_NAME).exists()
    assert list(node.state().accounts.tokens) == [id_of(winner)]


async def test_a_learner_makes_the_first_token_only_if_no_voter_does(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node, alone = MemoryNode(), MemoryNode()
    node.raft_view = alone.raft_view = replace(node.raft_view, voters=("b",))
    async with running(node, tmp_path):
        await asyncio.sleep(0)
        found(node)
        index = node.state().index
        await until((tmp_path / MARKER_NAME).exists, "it knows that accounts are on")
    assert node.state().index == index
    monkeypatch.setattr("distroml.node.features.accounts.VOTERS_FIRST_S", 0)
    async with running(alone, tmp_path):
        await until((tmp_path / admin_token.FILE_NAME).exists, "the token is in its file")


async def test_below_the_level_it_is_closed_and_says_what_to_do(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    node = MemoryNode()
    node.replica.state = replace(node.state(), level=4)
    async with running(node, tmp_path):
        assert node.authenticator.required
        assert "upgrade finish" in node.authenticator.missing().detail
        await until(lambda: "upgrade finish" in caplog.text, "the log says so too")
        node.apply(RaiseLevel(level=5))
        await until((tmp_path / admin_token.FILE_NAME).exists, "the token is in its file")


async def test_the_marker_closes_a_node_only_until_it_knows_the_log(tmp_path: Path) -> None:
    node = MemoryNode()
    (tmp_path / MARKER_NAME).touch()
    async with running(node, tmp_path, auth=False):
        assert node.authenticator.required
        await until(lambda: not node.authenticator.required, "it sees that the cluster is open")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_token_file_is_read_as_editors_save_it(tmp_path: Path, encoding: str) -> None:
    token, path = tokens.new_token(), tmp_path / "token"
    path.touch(0o600)
    path.write_bytes(f" {token}\r\n".encode(encoding))
    assert admin_token.read_hash(path) == tokens.hash_of(token)


@pytest.mark.parametrize(("mode", "advice"), [(0o600, "token generate"), (0o644, "chmod 600")])
def test_a_wrong_token_file_is_refused_and_not_quoted(
    tmp_path: Path, mode: int, advice: str
) -> None:
    path = tmp_path / "token"
    path.write_text("my-password")
    path.chmod(mode)
    with pytest.raises(ConfigError, match=advice) as refused:
        admin_token.read_hash(path)
    assert "my-password" not in refused.value.detail
