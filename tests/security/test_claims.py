"""Names and roles from claims, in the shapes that providers give them."""

from __future__ import annotations

from typing import Any

import pytest

from distroml.model.accounts import Role
from distroml.security.claims import Grant, name_of, roles_of, why_no_roles

GRANTS = (Grant("team", "vision", Role.SUBMIT), Grant("staff", "vision", Role.READ))


@pytest.mark.parametrize(
    ("path", "claims"),
    [
        ("groups", {"groups": ["team", "staff", "other", 7, {}]}),
        ("groups", {"groups": ["/team", "/staff"]}),
        ("sub", {"sub": "team"}),
        ("realm_access.roles", {"realm_access": {"roles": ["team"]}}),
        ("https://example.org/groups", {"https://example.org/groups": ["team"]}),
        ("access.ml.example.roles", {"access": {"ml.example": {"roles": {"team": {}}}}}),
    ],
)
def test_groups_give_their_highest_role(path: str, claims: dict[str, Any]) -> None:
    assert roles_of(claims, path, GRANTS) == {"vision": "submit"}


@pytest.mark.parametrize(
    "outer",
    [
        None,
        3,
        ["team"],
        {"b": "my team"},
        {"b": "/team"},
        {"b": ["*:admin", "/other/team", "/team/guests"]},
    ],
)
def test_unmatched_claims_grant_no_role(outer: object) -> None:
    assert roles_of({"a": outer}, "a.b", GRANTS) == {}


@pytest.mark.parametrize(
    ("claims", "said"),
    [
        ({"groups": ["/b/team", "a"]}, "has /b/team, a;"),
        ({"_claim_names": {"groups": "src1"}}, "above 200 groups"),
        ({"sub": "1", "roles": []}, "its claims are roles, sub."),
    ],
)
def test_a_token_without_roles_is_explained(claims: dict[str, Any], said: str) -> None:
    assert said in why_no_roles(claims, "groups")


def test_without_grants_the_claim_names_roles_with_their_project() -> None:
    claims = {"roles": ["admin", "vision:admin", "vision:read", "*:read", "speech:owner"]}
    assert roles_of(claims, "roles", ()) == {"vision": "admin", "*": "read"}


@pytest.mark.parametrize(
    ("claims", "name"),
    [
        ({"email": "ci@example.org", "email_verified": True}, "ci@example.org"),
        ({"email": "admin@example.org", "preferred_username": "ci"}, "ci"),
        ({"preferred_username": ["ci"]}, "1042"),
        ({"preferred_username": "anybody"}, "oidc:anybody"),
    ],
)
def test_names(claims: dict[str, Any], name: str) -> None:
    assert name_of({"sub": "1042", **claims}) == name
