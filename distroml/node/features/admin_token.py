"""The admin token that a node installs in the cluster: one that it was given, or the first, which it makes.

Every node with ``--auth`` may make a candidate for the first one. It is on disk before its hash is
proposed, and the log accepts one candidate only. The winner's file gets its final name, and the
others are deleted. A node that dies in between finds its candidate at the next start and continues.
"""

from __future__ import annotations

import asyncio
import logging
import time
from pathlib import Path
from typing import Final

from distroml.common.text.decoding import recoded
from distroml.common.text.values import unwrapped
from distroml.consensus.raft.storage.disk import RealDisk, write_atomically
from distroml.errors import ConfigError
from distroml.http.services import Services
from distroml.model.accounts import ALL_PROJECTS, Actor, Role, Token, TokenStatus
from distroml.model.commands import Outcome
from distroml.model.commands.accounts import InstallAdminToken
from distroml.security import tokens
from distroml.security.credentials import read_private

FILE_NAME: Final = "admin-token"
CANDIDATE_NAME: Final = "admin-token.pending"

_log = logging.getLogger("distroml.node")


def read_hash(path: Path) -> str:
    """The hash of the token in a file.

    Raises:
        ConfigError: it cannot be read, is open to other users, or holds something else.
    """
    raw = read_private(path, what="admin token file", field="admin_token_file")
    try:
        return tokens.hash_of(unwrapped(recoded(raw).decode().strip()))
    except ValueError:
        raise ConfigError(
            f"admin token file {path} must hold one complete token and nothing else; "
            "'distroml token generate --out FILE' makes one.",
            field="admin_token_file",
        ) from None


async def install_given(node: Services, sha256: str) -> None:
    """Make the token of ``--admin-token-file`` an admin, unless the cluster knows it already."""
    token = _known(node, sha256)
    if token is None or not token.pinned:
        outcome = await _install(node, sha256, only_first=False)
        if (token := _known(node, sha256)) is None:
            _log.error("the token of --admin-token-file was refused: %s", outcome.detail)
            return
    status = token.status(time.time())
    if status is TokenStatus.ACTIVE and token.roles.get(ALL_PROJECTS) is Role.ADMIN:
        _log.info("token %s of --admin-token-file is an admin", token.token_id)
        return
    _log.warning(
        "token %s of --admin-token-file is %s and stays so; 'distroml token generate' makes a new one",
        token.token_id,
        "not a cluster admin" if status is TokenStatus.ACTIVE else status,
    )


async def propose_first(node: Services, data_dir: Path) -> None:
    """Offer a candidate for the first admin token. Afterwards accounts are on, whichever node won."""
    sha256 = await asyncio.to_thread(_candidate, data_dir / CANDIDATE_NAME)
    await _install(node, sha256, only_first=True)


async def settle_first(node: Services, data_dir: Path) -> None:
    """Keep or delete this node's candidate, once accounts are on, and log where the first token is."""
    candidate, final = data_dir / CANDIDATE_NAME, data_dir / FILE_NAME
    if not await asyncio.to_thread(candidate.exists):
        return
    if _known(node, await asyncio.to_thread(read_hash, candidate)) is None:
        await asyncio.to_thread(candidate.unlink)
        return
    await asyncio.to_thread(candidate.replace, final)
    _log.warning("the first admin token is in %s; keep it safe, and delete the file", final)


def _candidate(path: Path) -> str:
    if not path.exists():
        write_atomically(RealDisk(), path, f"{tokens.new_token()}\n".encode())
    return read_hash(path)


def _known(node: Services, sha256: str) -> Token | None:
    return node.state().accounts.tokens.get(tokens.id_of(sha256))


async def _install(node: Services, sha256: str, *, only_first: bool) -> Outcome:
    command = InstallAdminToken(
        token_id=tokens.id_of(sha256),
        sha256=sha256,
        node=node.name,
        only_first=only_first,
        by=Actor(name=f"node {node.name}"),
    )
    return await node.propose(command, node.settings.write_timeout_s)
