"""The ``distroml token``, ``whoami`` and ``audit`` commands."""

from __future__ import annotations

import math
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final, Literal

from cyclopts import Parameter

from distroml.cli.context import Ctx, local_time, print_json, print_table, with_subcommands
from distroml.cli.durations import parse_duration
from distroml.cli.terminal import note, say
from distroml.client import AsyncClient
from distroml.errors import Conflict, InvalidRequest, NotFound
from distroml.model.accounts import ALL_PROJECTS, Role
from distroml.security import tokens
from distroml.security.certificates import write_new

if TYPE_CHECKING:
    from distroml.client import types

token = with_subcommands("token")


@token.command(sort_key=0)
def create(
    name: str,
    /,
    *,
    role: Role = Role.SUBMIT,
    project: tuple[str, ...] = (),
    all_projects: bool = False,
    expires: str | None = None,
    ctx: Ctx,
) -> int:
    """Create a token and print it; it is shown only once.

    Args:
        name: who or what uses it; jobs and the audit trail show this.
        role: the role that it grants.
        project: a project in which it has the role; may be repeated. PROJECT=ROLE or PROJECT:ROLE sets a different role there.
        all_projects: grant the role in all projects, including future ones.
        expires: its lifetime, such as 12h or 90d; default: the longest that you may grant.
    """
    roles = _roles(role, project, all_projects)
    expires_in_s = None if expires is None else math.ceil(parse_duration(expires, "--expires"))
    new_token = ctx.run(lambda client: client.create_token(name, roles, expires_in_s=expires_in_s))
    if ctx.json:
        print_json(new_token)
        return 0
    note(f"Created {_described(new_token)}. It is not shown again:")
    say(new_token["token"])
    return 0


def _roles(role: Role, projects: tuple[str, ...], all_projects: bool) -> dict[str, str]:
    """Build a token's roles by project from ``--role``, ``--project`` and ``--all-projects``."""
    roles: dict[str, str] = {ALL_PROJECTS: role} if all_projects else {}
    for text in (part for argument in projects for part in argument.split(",")):
        name, has_role, project_role = (
            part.strip() for part in text.replace(":", "=").partition("=")
        )
        if not name or (has_role and project_role not in tuple(Role)):
            raise InvalidRequest(
                f"--project '{text}' must be PROJECT or PROJECT=ROLE; the roles are {', '.join(Role)}."
            )
        if name in roles:
            raise InvalidRequest(f"--project names '{name}' twice.")
        roles[name] = project_role or role
    if not roles:
        raise InvalidRequest(
            "Specify where the token has its role: --project NAME (such as 'default'), or --all-projects."
        )
    return roles


@token.command(sort_key=1, alias="list")
def ls(*, project: str | None = None, all: bool = False, ctx: Ctx) -> int:
    """List the tokens that you manage, newest first.

    Args:
        project: only tokens with access to this project.
        all: include revoked and expired tokens.
    """
    response = ctx.run(lambda client: client.tokens(project=project, ended=all))
    if ctx.json:
        print_json(response)
        return 0
    print_table(
        ("ID", "NAME", "ROLES", "STATUS", "CREATED BY", "EXPIRES", "LAST USED"),
        (
            (
                row["token_id"],
                row["name"],
                _roles_text(row["roles"]),
                row["status"],
                row["created_by"],
                local_time(row["expires_at"]),
                local_time(row["last_used_at"]),
            )
            for row in response["tokens"]
        ),
        empty="No tokens.",
    )
    return 0


@token.command(sort_key=2)
def revoke(
    reference: Annotated[str, Parameter(name="ID")], /, *, force: bool = False, ctx: Ctx
) -> int:
    """Revoke a token on all nodes. Jobs that it submitted keep running.

    Args:
        reference: its id, or its name if that is unique among active tokens.
        force: even if it is the last admin token of the cluster.
    """

    async def work(client: AsyncClient) -> types.RevokedToken:
        rows = (await client.tokens(ended=True))["tokens"]
        return await client.revoke_token(_id_of(reference, rows), force=force)

    response = ctx.run(work)
    if ctx.json:
        print_json(response)
        return 0
    say(f"Revoked '{response['name']}' ({response['token_id']}).")
    if nodes := response["unconfirmed_nodes"]:
        note(
            f"Not confirmed by: {', '.join(nodes)}. It can read there for up to their --stale-reads-ms."
        )
    return 0


def _id_of(reference: str, rows: list[types.TokenView]) -> str:
    """Resolve a token's id or name to its id, preferring active tokens."""
    named = [row for row in rows if row["name"] == reference]
    matches = [row for row in named if row["status"] == "active"] or named[:1]
    # Ids take precedence, since anyone who can create a token can name it after another's id.
    if not matches or any(row["token_id"] == reference for row in rows):
        if len(reference) != tokens.ID_DIGITS and not reference.startswith(tokens.PREFIX):
            raise NotFound("No token has that id or name; 'distroml token ls' lists yours.")
        return reference
    if len(matches) > 1:
        ids = ", ".join(row["token_id"] for row in matches)
        raise Conflict(f"{len(matches)} tokens have the name '{reference}'; give one id: {ids}.")
    return str(matches[0]["token_id"])


@token.command(sort_key=3)
def generate(*, out: Path | None = None, force: bool = False, ctx: Ctx) -> int:
    """Generate a token for a node's --admin-token-file. Needs no cluster.

    Args:
        out: the file to write, with mode 0600; default: standard output.
        force: overwrite that file if it exists.
    """
    text = tokens.new_token()
    token_id = tokens.id_of(tokens.hash_of(text))
    if out is not None:
        write_new(out, f"{text}\n".encode(), mode=0o600, force=force)
    if ctx.json:
        print_json({"token_id": token_id} | ({"file": str(out)} if out else {"token": text}))
    elif out is None:
        say(text)
    else:
        say(f"Wrote token {token_id} to {out}. Give it to a node as --admin-token-file.")
    return 0


def whoami(*, ctx: Ctx) -> int:
    """Show your identity and roles in the cluster."""
    caller = ctx.run(AsyncClient.whoami)
    if ctx.json:
        print_json(caller)
    elif caller["accounts"]:
        say(f"You are {_described(caller)}.")
    else:
        say("This cluster has no accounts: anybody who reaches it may do everything.")
    return 0


def audit(
    *,
    project: str | None = None,
    who: str | None = None,
    action: str | None = None,
    target: str | None = None,
    outcome: Literal["ok", "refused"] | None = None,
    since: str | None = None,
    limit: int = 50,
    cursor: str | None = None,
    ctx: Ctx,
) -> int:
    """Show the audit trail, newest first.

    Args:
        project: only in this project.
        who: a name, or the id of a token.
        action: such as submit-job or revoke-token.
        target: the id of a job or token, or a name.
        outcome: only completed actions, or only refused ones.
        since: how far back, such as 30m or 7d.
        limit: maximum number of records, up to 1000.
        cursor: continue from an earlier page.
    """
    back = None if since is None else timedelta(seconds=parse_duration(since, "--since"))
    page = ctx.run(
        lambda client: client.audit(
            project=project,
            who=who,
            action=action,
            target=target,
            outcome=outcome,
            since=None if back is None else datetime.now(UTC) - back,
            limit=limit,
            cursor=cursor,
        )
    )
    if ctx.json:
        print_json(page)
        return 0
    columns: Final = ("who", "address", "action", "project", "target", "outcome")
    print_table(
        ("TIME", *map(str.upper, columns)),
        ((local_time(row["at"]), *(row[name] for name in columns)) for row in page["records"]),
        empty="No records.",
    )
    if page["next_cursor"]:
        note(f"There are older records: add --cursor {page['next_cursor']}")
    return 0


def _described(holder: types.TokenView | types.CallerView) -> str:
    """Describe the name, roles and expiry of a token or caller, for use inside a sentence."""
    token_id = f" (token {holder['token_id']})" if holder["token_id"] else ""
    until = f", until {local_time(holder['expires_at'])}" if holder["expires_at"] else ""
    return f"'{holder['name']}'{token_id}: {_roles_text(holder['roles'])}{until}"


def _roles_text(roles: Mapping[str, str]) -> str:
    """Format roles by project, such as "admin in all projects, read in vision"."""
    grants = (
        f"{role} in {'all projects' if name == ALL_PROJECTS else name}"
        for name, role in roles.items()
    )
    return ", ".join(grants) or "no role"
