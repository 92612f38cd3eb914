"""Each way in which a schema can break those who write values for it or read them, and what is no break."""

from __future__ import annotations

from typing import Any

import pytest

from tests.compat.schemas import Schemas

INTEGER, STRING, NULL = {"type": "integer"}, {"type": "string"}, {"type": "null"}


def fields(*required: str, **properties: Any) -> dict[str, Any]:
    return {"type": "object", "properties": properties, "required": [*required]}


def tagged(name: str) -> dict[str, Any]:
    return fields("type", type={"type": "string", "enum": [name]})


def written(old: Any, new: Any) -> list[str]:
    return list(Schemas({}, {}).written(old, new, "spec"))


def read(old: Any, new: Any) -> list[str]:
    return list(Schemas({}, {}).read(old, new, "job"))


@pytest.mark.parametrize(
    ("old", "new", "said"),
    [
        (fields(a=INTEGER), fields(), "spec.a: is gone"),
        (fields(a=INTEGER), fields("a", a=INTEGER), "spec.a: must be given now"),
        (fields(), fields("a", a=INTEGER), "spec.a: must be given now"),
        (
            fields(a=INTEGER | {"default": 1}),
            fields(a=INTEGER | {"default": 2}),
            "spec.a: the default was 1 and is 2",
        ),
        (INTEGER, STRING, "spec: integer is not taken any more"),
        ({"type": "number"}, INTEGER, "spec: number is not taken any more"),
        ({"anyOf": [INTEGER, NULL]}, INTEGER, "spec: null is not taken any more"),
        ({}, INTEGER, "spec: anything is not taken any more"),
        (INTEGER, INTEGER | {"minimum": 1}, "spec: minimum was not set and is 1"),
        (
            INTEGER | {"minimum": 0},
            INTEGER | {"exclusiveMinimum": 0},
            "spec: exclusiveMinimum was not set and is 0",
        ),
        (
            INTEGER | {"maximum": 9},
            INTEGER | {"maximum": 8},
            "spec: maximum was 9 and is 8",
        ),
        (
            STRING | {"enum": ["adam", "sgd"]},
            STRING | {"enum": ["adam"]},
            "spec: the value 'sgd' is gone",
        ),
        (STRING, STRING | {"enum": ["adam"]}, "spec: takes nothing but adam now"),
        (STRING, STRING | {"pattern": "^a"}, "spec: the pattern was None and is ^a"),
        (
            fields(),
            fields() | {"additionalProperties": False},
            "spec: further fields are refused now",
        ),
        (
            {"type": "array", "items": {"type": "number"}},
            {"type": "array", "items": INTEGER},
            "spec[]: number is not taken any more",
        ),
        (
            fields(a=STRING | {"variable": "DISTROML_A"}),
            fields(a=STRING),
            "spec.a: the variable DISTROML_A is gone",
        ),
    ],
)
def test_breaking_changes_of_input_schemas_are_reported(old: Any, new: Any, said: str) -> None:
    assert written(old, new) == [said]
    assert written(old, old) == []


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (fields("a", a=INTEGER), fields(a=INTEGER | {"default": 1}, b=STRING)),
        (INTEGER | {"maximum": 8, "minimum": 1}, INTEGER | {"maximum": 9}),
        (INTEGER | {"exclusiveMinimum": 0}, INTEGER | {"minimum": 0}),
        (INTEGER, {"type": ["number", "null"]}),
        (STRING | {"enum": ["adam"]}, STRING | {"enum": ["adam", "sgd"]}),
        (STRING | {"pattern": "^a"}, STRING),
        (fields() | {"additionalProperties": False}, fields() | {"additionalProperties": True}),
        (INTEGER, {}),
    ],
)
def test_accepting_more_input_is_compatible(old: Any, new: Any) -> None:
    assert written(old, new) == []


@pytest.mark.parametrize(
    ("old", "new", "said"),
    [
        (fields(a=INTEGER), fields(), "job.a: is gone"),
        (fields("a", a=INTEGER), fields(a=INTEGER), "job.a: may be missing now"),
        (INTEGER, {"anyOf": [INTEGER, NULL]}, "job: may be null now"),
        (INTEGER, {"type": "number"}, "job: may be number now"),
        (
            STRING | {"enum": ["RUNNING", "FAILED"]},
            STRING | {"enum": ["RUNNING"]},
            "job: the value 'FAILED' is gone",
        ),
        (
            {"anyOf": [tagged("log"), tagged("metric")]},
            {"anyOf": [tagged("log")]},
            "job: object 'metric' is gone",
        ),
        (
            {"type": "array", "items": fields(a=INTEGER)},
            {"type": "array", "items": fields()},
            "job[].a: is gone",
        ),
    ],
)
def test_breaking_changes_of_output_schemas_are_reported(old: Any, new: Any, said: str) -> None:
    assert read(old, new) == [said]
    assert read(old, old) == []


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (fields(a=INTEGER), fields("a", a=INTEGER, b=STRING)),
        ({"type": "number"}, INTEGER),
        ({"anyOf": [INTEGER, NULL]}, INTEGER),
        (STRING | {"enum": ["RUNNING"]}, STRING | {"enum": ["RUNNING", "PAUSED"]}),
        ({"anyOf": [tagged("log")]}, {"anyOf": [tagged("log"), tagged("metric")]}),
    ],
)
def test_compatible_changes_of_output_schemas_are_not_reported(old: Any, new: Any) -> None:
    assert read(old, new) == []


def test_a_schema_that_many_name_is_compared_once_whatever_it_is_called_now() -> None:
    old = {"Job": fields(step=INTEGER, parent={"anyOf": [{"$ref": "Job"}, NULL]})}
    new = {"JobView": fields(parent={"anyOf": [{"$ref": "JobView"}, NULL]})}
    schemas = Schemas(old, new)
    one, other = {"$ref": "Job"}, {"$ref": "JobView"}
    assert [*schemas.read(one, other, "GET"), *schemas.read(one, other, "POST")] == [
        "Job.step: is gone"
    ]


def test_the_default_of_a_section_may_gain_fields_but_not_change_or_lose_any() -> None:
    def section(**default: int) -> Any:
        fields = {name: {"type": "integer"} for name in default if name != "free_key"}
        part = {"type": "object", "properties": fields, "default": default}
        return {"type": "object", "properties": {"part": part}}

    assert not written(section(a=1), section(a=1, b=2))
    assert written(section(a=1), section(a=2, b=2))
    assert written(section(a=1), section(b=2))
    assert written(section(a=1), section(a=1, free_key=2))
