"""Tokens and sessions in the state machine."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from distroml.consensus.handlers import accounts
from distroml.model.accounts import ANYBODY, Actor, Role
from distroml.model.commands import accounts as c
from distroml.model.commands.projects import CreateProject, RemoveProject
from distroml.model.projects import Project
from tests.builders import Log, submit


def install(token_id: str, *, only_first: bool = False) -> c.InstallAdminToken:
    return c.InstallAdminToken(token_id=token_id, sha256="", node="a", only_first=only_first)


def create(token_id: str, *projects: str, **more: Any) -> c.CreateToken:
    roles = dict.fromkeys(projects or ("default",), Role.ADMIN)
    return c.CreateToken(token_id=token_id, sha256="", name="ci", roles=roles, **more)


def sign_in(log: Log, token_id: str, session: str) -> None:
    caller = log.state.accounts.tokens[token_id].caller()
    log.ok(c.OpenSession(caller=replace(caller, session=session, expires_at=1e9)))


@pytest.fixture
def log() -> Log:
    log = Log()
    log.ok(install("first", only_first=True))
    return log


def test_only_one_candidate_becomes_the_first_token(log: Log) -> None:
    assert log(install("second", only_first=True)).outcome.error == "conflict"
    assert list(log.state.accounts.tokens) == ["first"]


def test_no_token_is_left_from_the_time_when_the_cluster_was_open() -> None:
    log, command = Log(), create("early", "*", by=ANYBODY.actor("127.0.0.1"))
    assert log(command).outcome.error == "conflict"
    log.ok(install("first"))
    assert log(command).outcome.error == "unauthorized", "it was on its way meanwhile"


def test_commands_of_a_revoked_token_are_refused(log: Log) -> None:
    log.ok(create("ci"))
    by = Actor(name="ci", token_id="ci")
    log.ok(replace(submit("job-1"), by=by))
    log.ok(c.RevokeToken(token_id="ci"))
    assert log(replace(submit("job-2"), by=by)).outcome.error == "unauthorized"
    assert list(log.state.jobs) == ["job-1"]


def test_the_last_working_admin_token_is_revoked_only_by_force(log: Log) -> None:
    log.ok(create("expired", "*", expires_at=1.0))
    log.ok(create("of-a-project"))
    assert "--force" in log(c.RevokeToken(token_id="first")).outcome.detail
    log.ok(create("next", "*"))
    log.ok(c.RevokeToken(token_id="first"))
    log.ok(c.RevokeToken(token_id="next", force=True))


def test_a_token_from_a_file_stays_revoked_when_others_are_forgotten(
    log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(accounts, "MAX_ENDED_TOKENS", 1)
    log.ok(c.RevokeToken(token_id="first", force=True))
    for name in ("one", "two", "three"):
        log.ok(create(name))
        log.ok(c.RevokeToken(token_id=name))
    log.ok(install("first"))
    assert list(log.state.accounts.tokens) == ["first", "two", "three"]
    assert log.state.accounts.tokens["first"].revoked_at is not None


def test_a_full_project_leaves_room_for_others_and_a_full_table_for_the_way_back(
    log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(accounts, "MAX_PROJECT_TOKENS", 1)
    monkeypatch.setattr(accounts, "MAX_TOKENS", 2)
    log.ok(create("one"))
    assert "Project 'default' has 1" in log(create("two")).outcome.detail
    log.ok(create("three", "*"))
    assert "The cluster has 2" in log(create("four", "*")).outcome.detail
    log.ok(install("rescue"))


def test_roles_in_a_removed_project_do_not_open_a_later_one(log: Log) -> None:
    vision = CreateProject(project=Project(name="vision"))
    assert log(create("early", "vision")).outcome.error == "not-found"
    log.ok(vision)
    log.ok(create("only", "vision"))
    log.ok(create("both", "vision", "default"))
    sign_in(log, "both", "browser")
    log.ok(RemoveProject(project="vision"))
    log.ok(vision)
    left = log.state.accounts
    assert left.tokens["only"].revoked_at is not None
    assert left.tokens["both"].roles == left.sessions["browser"].roles == {"default": Role.ADMIN}


def test_the_last_use_never_goes_back(log: Log) -> None:
    log.ok(c.RecordTokenUse(used_at={"first": 9.0, "forgotten": 9.0}))
    log.ok(c.RecordTokenUse(used_at={"first": 5.0}))
    assert log.state.accounts.tokens["first"].last_used_at == 9.0


def test_too_many_sessions_end_only_the_callers_own(log: Log) -> None:
    log.ok(create("ci"))
    sign_in(log, "first", "admin")
    own = [str(number) for number in range(accounts.MAX_CALLER_SESSIONS + 1)]
    for session in own:
        sign_in(log, "ci", session)
    assert list(log.state.accounts.sessions) == ["admin", *own[1:]]
