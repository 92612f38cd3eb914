"""What fields declare about their level and scope."""

from __future__ import annotations

from typing import Annotated

import msgspec
import pytest
from msgspec import Meta, Struct

from distroml.spec.fields import Scope, Since, declarations


class Section(Struct):
    plain: int = 0
    own: Annotated[int, Since(7), Scope.SCRIPTS] = 0


class Whole(Struct):
    plain: int = 0
    section: Annotated[Section | None, Since(3), Scope.BOTH] = None
    count: Annotated[int, Meta(ge=1), Since(2)] = 1


class Misplaced(Struct):
    limit: Annotated[int, Since(2)] | None = None


def test_a_field_has_its_own_level_and_else_the_scope_of_its_section() -> None:
    assert [(one.path, one.owner, one.level, one.scope) for one in declarations(Whole)] == [
        ("plain", Whole, None, Scope.ADAPTERS),
        ("section", Whole, 3, Scope.BOTH),
        ("section.plain", Section, None, Scope.BOTH),
        ("section.own", Section, 7, Scope.SCRIPTS),
        ("count", Whole, 2, Scope.ADAPTERS),
    ]


def test_a_level_inside_a_union_is_refused_and_not_overlooked() -> None:
    with pytest.raises(TypeError, match=r"limit: .* outermost"):
        declarations(Misplaced)


def test_declarations_do_not_enter_the_schema() -> None:
    properties = msgspec.json.schema(Whole)["$defs"]["Whole"]["properties"]
    assert properties["count"] == {"type": "integer", "minimum": 1, "default": 1}
