"""Tokens for a ``MemoryNode``."""

from __future__ import annotations

from collections.abc import Mapping

from distroml.model.accounts import Role
from distroml.model.commands.accounts import CreateToken, InstallAdminToken
from distroml.security import tokens
from tests.http.node import MemoryNode


def found(node: MemoryNode) -> str:
    """Turn accounts on. Returns an admin token."""
    token = tokens.new_token()
    node.apply(InstallAdminToken(token_id=id_of(token), sha256=tokens.hash_of(token), node="a"))
    return token


def make_token(
    node: MemoryNode,
    roles: Mapping[str, str],
    name: str = "researcher",
    expires_at: float | None = None,
) -> str:
    """A token with roles in projects that exist, or in "*". Turns accounts on."""
    if not node.state().accounts.required:
        found(node)
    token = tokens.new_token()
    command = CreateToken(
        token_id=id_of(token),
        sha256=tokens.hash_of(token),
        name=name,
        roles={project: Role(role) for project, role in roles.items()},
        expires_at=expires_at,
    )
    outcome = node.apply(command)
    assert not outcome.error, outcome
    return token


def id_of(token: str) -> str:
    return tokens.id_of(tokens.hash_of(token))


def bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}
