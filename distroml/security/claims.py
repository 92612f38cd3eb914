"""Maps the claims of an identity provider's token to a user name and project roles."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from msgspec import Struct

from distroml.common.text.printable import printable
from distroml.model.accounts import ANYBODY, NOBODY, Role

MAX_NAME_CHARS: Final = 128
MAX_SHOWN_CHARS: Final = 500
_PROJECT_ROLE: Final = re.compile(rf"(\*|[A-Za-z0-9][A-Za-z0-9._-]{{0,62}}):({'|'.join(Role)})")


class Grant(Struct, frozen=True):
    """A rule that gives the members of a group a role in a project."""

    group: str
    project: str
    role: Role


def project_role(text: str) -> tuple[str, Role] | None:
    """Parse a string such as ``vision:submit`` into (project, role), or return None if invalid."""
    match = _PROJECT_ROLE.fullmatch(text)
    return (match[1], Role(match[2])) if match else None


def roles_of(claims: Mapping[str, Any], path: str, grants: Sequence[Grant]) -> dict[str, Role]:
    """Return the highest role per project that the claim at ``path`` grants.

    Without ``grants``, the claim's values are parsed as roles. With ``grants``, they are only group names, because many
    providers let anyone create a group named ``*:admin``.
    """
    claim = _claim_at(claims, path)
    names = _names_in(claim)
    if grants:
        if isinstance(claim, list):  # Keycloak lists paths; /a/team is another group than /team
            names |= {name[1:] for name in names if name.rfind("/") == 0}
        held = [(grant.project, grant.role) for grant in grants if grant.group in names]
    else:
        held = list(filter(None, map(project_role, sorted(names))))
    roles: dict[str, Role] = {}
    for project, role in held:
        if role.includes(roles.get(project, role)):
            roles[project] = role
    return roles


def why_no_roles(claims: Mapping[str, Any], path: str) -> str:
    """Return a message that explains why the claim at ``path`` grants no role."""
    if names := _names_in(_claim_at(claims, path)):
        return f"The token's claim '{path}' has {_shown(names)}; none of that gives a role."
    if path in _names_in(claims.get("_claim_names")) or claims.get("hasgroups"):
        return (
            f"The identity provider has left '{path}' out of the token, as Entra ID does above 200 groups. Have it send "
            "only the groups that are assigned to the application, or use app roles with oidc_roles_claim = 'roles'."
        )
    return f"The token has nothing in '{path}' (oidc_roles_claim); its claims are {_shown(claims)}."


def name_of(claims: Mapping[str, Any]) -> str:
    """Return the caller's display name for job lists and the audit trail."""
    email = claims.get("email") if claims.get("email_verified") is True else None
    names = (email, claims.get("preferred_username"), claims["sub"])
    name = next(candidate for candidate in names if candidate and isinstance(candidate, str))
    if name in (ANYBODY.name, NOBODY.name):  # these stand for callers without credentials
        name = f"oidc:{name}"
    return printable(name)[:MAX_NAME_CHARS]


def _names_in(claim: object) -> set[str]:
    values = claim if isinstance(claim, list | dict) else [claim]
    return {value for value in values if isinstance(value, str)}


def _shown(names: Iterable[str]) -> str:
    text = printable(", ".join(sorted(names)))
    return text if len(text) <= MAX_SHOWN_CHARS else f"{text[:MAX_SHOWN_CHARS]} ..."


def _claim_at(claims: object, path: str) -> object:
    """Return the claim at a dotted path, or None.

    Claim names may contain dots themselves, as in ``https://example.org/groups``.
    """
    if not isinstance(claims, Mapping):
        return None
    if path in claims:
        return claims[path]
    outer = max((name for name in claims if path.startswith(f"{name}.")), key=len, default=None)
    return None if outer is None else _claim_at(claims[outer], path[len(outer) + 1 :])
