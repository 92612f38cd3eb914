"""Which changes of a JSON schema break something: for people who write such values, and for programs that read them.

Both functions are pure, take the recorded schema and today's, and tell each break in a sentence. A ``$ref`` names a schema
of the same record; two of them are compared once, and told of under the recorded name.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

Schema = Mapping[str, Any]

_LEAST = ("minimum", "exclusiveMinimum", "minLength", "minItems", "minProperties")
_MOST = ("maximum", "exclusiveMaximum", "maxLength", "maxItems", "maxProperties")
_OTHERWISE = {
    "minimum": "exclusiveMinimum",
    "exclusiveMinimum": "minimum",
    "maximum": "exclusiveMaximum",
    "exclusiveMaximum": "maximum",
}
"""Where else a limit may have been."""
_FIXED = ("flag", "variable")
"""The schema keys that hold the names by which a node's setting can be given."""
_ANYTHING = "anything"
_INTEGER, _NUMBER = "integer", "number"


class Schemas:
    """Compares schemas of two records.

    Args:
        old: the recorded schemas that a ``$ref`` may name.
        new: today's.
    """

    def __init__(self, old: Mapping[str, Schema], new: Mapping[str, Schema]) -> None:
        self._old, self._new = old, new
        self._seen: set[tuple[str, str, str]] = set()

    def written(self, old: Schema, new: Schema, place: str) -> Iterator[str]:
        """What somebody could write for ``old`` and cannot for ``new``, or what means something else now."""
        for key in _FIXED:
            if key in old and old[key] != new.get(key):
                yield f"{place}: the {key} {old[key]} is gone"
        fitting = _by_kind(new, self._new)
        for kind, one in _by_kind(old, self._old).items():
            other = fitting.get(kind) or fitting.get(_ANYTHING)
            if other is None and kind == _INTEGER:
                other = fitting.get(_NUMBER)
            if other is None:
                yield f"{place}: {kind} is not taken any more"
            elif other:
                yield from self._once("written", one, other, place)

    def read(self, old: Schema, new: Schema, place: str) -> Iterator[str]:
        """What somebody could rely on who read ``old``, and who gets ``new``."""
        known = _by_kind(old, self._old)
        now = _by_kind(new, self._new)
        for kind, one in now.items():
            other = known.get(kind) or known.get(_ANYTHING)
            if other is None and kind == _INTEGER:
                other = known.get(_NUMBER)
            if other is not None:
                yield from self._once("read", other, one, place)
            elif not _is_tagged(kind):
                yield f"{place}: may be {kind} now"
        for kind in sorted(known.keys() - now.keys()):
            if _is_tagged(kind):
                yield f"{place}: {kind} is gone"

    def _once(self, how: str, old: Schema, new: Schema, place: str) -> Iterator[str]:
        names = (how, old.get("$ref", ""), new.get("$ref", ""))
        if names[1] and names[2]:
            if names in self._seen:
                return
            self._seen.add(names)
            place = names[1]
        old, new = _resolved(old, self._old), _resolved(new, self._new)
        yield from _lost_values(old, new, place)
        if how == "written":
            yield from _tighter(old, new, place)
            yield from self._written_parts(old, new, place)
        else:
            yield from self._read_parts(old, new, place)

    def _written_parts(self, old: Schema, new: Schema, place: str) -> Iterator[str]:
        fields, others = new.get("properties", {}), new.get("additionalProperties")
        for name, field in old.get("properties", {}).items():
            here = _within(place, name)
            if name in fields:
                yield from self.written(field, fields[name], here)
                was, now = field.get("default"), fields[name].get("default")
                if isinstance(now, dict):  # a section may gain fields
                    gained = _names(fields[name], self._new) - _names(field, self._old)
                    now = {key: value for key, value in now.items() if key not in gained}
                if was != now and name not in {*old.get("required", ()), *new.get("required", ())}:
                    yield f"{here}: the default was {was!r} and is {now!r}"
            elif not others:
                yield f"{here}: is gone"
        for name in sorted({*new.get("required", ())} - {*old.get("required", ())}):
            yield f"{_within(place, name)}: must be given now"
        if old.get("additionalProperties") is not False and others is False:
            yield f"{place}: further fields are refused now"
        for part in ("additionalProperties", "propertyNames", "items"):
            if isinstance(old.get(part), Mapping) and isinstance(new.get(part), Mapping):
                yield from self.written(old[part], new[part], f"{place}[]")

    def _read_parts(self, old: Schema, new: Schema, place: str) -> Iterator[str]:
        fields = new.get("properties", {})
        for name, field in old.get("properties", {}).items():
            if name not in fields:
                yield f"{_within(place, name)}: is gone"
                continue
            if name in old.get("required", ()) and name not in new.get("required", ()):
                yield f"{_within(place, name)}: may be missing now"
            yield from self.read(field, fields[name], _within(place, name))
        for part in ("additionalProperties", "items"):
            if isinstance(old.get(part), Mapping):
                yield from self.read(old[part], _open(new.get(part)), f"{place}[]")


def _lost_values(old: Schema, new: Schema, place: str) -> Iterator[str]:
    for value in old.get("enum", ()):
        if value not in new.get("enum", (value,)):
            yield f"{place}: the value {value!r} is gone"


def _tighter(old: Schema, new: Schema, place: str) -> Iterator[str]:
    if "enum" in new and "enum" not in old:
        yield f"{place}: takes nothing but {', '.join(map(str, new['enum']))} now"
    if new.get("pattern") not in (None, old.get("pattern")):
        yield f"{place}: the pattern was {old.get('pattern')} and is {new['pattern']}"
    for keys, sign in ((_LEAST, 1), (_MOST, -1)):
        for key in keys:
            if key not in new:
                continue
            was = old.get(key, old.get(_OTHERWISE.get(key, key)))
            excludes = key not in old and key.startswith("exclusive") and was == new[key]
            if was is None or excludes or sign * new[key] > sign * was:
                yield f"{place}: {key} was {old.get(key, 'not set')} and is {new[key]}"


def _by_kind(schema: Schema, schemas: Mapping[str, Schema]) -> dict[str, Schema]:
    """The kinds of values that fit, each with its schema; several kinds are ``anyOf`` or a list of types."""
    if "anyOf" in schema:
        found: dict[str, Schema] = {}
        for one in schema["anyOf"]:
            found |= _by_kind(one, schemas)
        return found
    resolved = _resolved(schema, schemas)
    kinds = resolved.get("type", _ANYTHING)
    if isinstance(kinds, list):
        return {kind: {**resolved, "type": kind} for kind in kinds}
    tags = resolved.get("properties", {}).get("type", {}).get("enum", ())
    return {f"{kinds} '{tags[0]}'" if len(tags) == 1 else kinds: schema}


def _is_tagged(kind: str) -> bool:
    return kind.endswith("'")


def _resolved(schema: Schema, schemas: Mapping[str, Schema]) -> Schema:
    return schemas.get(schema["$ref"], {}) if "$ref" in schema else schema


def _names(schema: Schema, schemas: Mapping[str, Schema]) -> set[str]:
    return set(_resolved(schema, schemas).get("properties", ()))


def _open(schema: Any) -> Schema:
    """``true`` and nothing mean that anything fits."""
    return schema if isinstance(schema, Mapping) else {}


def _within(place: str, name: str) -> str:
    """``hyperparameters.lr``, or as one types it: ``distroml logs --tail``."""
    between = " " if " " in place + name or name.startswith("-") else "."
    return f"{place}{between}{name}" if place else name
