"""Reading a job specification from a JSON, YAML or TOML file, with ``--set`` overrides.

The specification is validated before any node is contacted, so that an error can name the file and the field.
"""

from __future__ import annotations

import copy
import re
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from distroml.cli.context import STDIN
from distroml.client.submission import validated, with_nodes, with_shorthands_expanded
from distroml.common.text import documents, json_text
from distroml.common.text.decoding import Unreadable, decode
from distroml.common.text.values import Types, make_whole, read_as, unwrapped
from distroml.errors import InvalidSpec
from distroml.spec import JobSpec
from distroml.spec.checks import value_types
from distroml.spec.labels import plain_tags

MAX_SPEC_BYTES = 1024 * 1024
_FORMS = {".json": "json", ".yaml": "yaml", ".yml": "yaml", ".toml": "toml"}
_SETS_PROGRAM = re.compile(r"\s*entrypoint\s*=")


def is_spec_file(word: str) -> bool:
    return word == "-" or Path(word).suffix.lower() in _FORMS


def read_spec(
    source: str | None,
    overrides: Sequence[str] = (),
    fields: Mapping[str, Any] | None = None,
    tags: Sequence[str] = (),
    *,
    nodes: int | None = None,
    base: Mapping[str, Any] | None = None,
) -> dict[str, Any]:
    """Read a job specification, apply overrides, and return the validated document.

    ``source`` is a path, ``STDIN`` for YAML or JSON on standard input, or ``None`` if there is no file.

    Args:
        overrides: ``dotted.field=value`` strings; a value that is not valid JSON is taken as a string.
        fields: values set by other options, by dotted path.
        tags: tags to add to the file's; their names may contain dots.
        nodes: the value of ``--nodes``.
        base: the document to start from if ``source`` is None.

    Raises:
        InvalidSpec: the file cannot be read or parsed, or a field is wrong; names the file and the field.
        NotBuilt: a value is not supported by this version.
    """
    document, types = (
        (copy.deepcopy(dict(base or {})), _types(has_program=True))
        if source is None
        else _parse(source, overrides)
    )
    where = "" if source is None else f"{source}: "
    for path, value in (fields or {}).items():
        _put(document, path, value, f"{where}{path}")
    if nodes is not None:
        _put(document, "resources.nodes", nodes, f"{where}resources.nodes")
        document["resources"] = with_nodes(document["resources"], nodes)
    for override in overrides:
        _override(document, override, types)
    try:
        document = with_shorthands_expanded(document)
        if tags:
            document["tags"] = (document.get("tags") or {}) | plain_tags(tags)
        make_whole(document, types)
        validated(document)
        msgspec.json.encode(document)
    except InvalidSpec as error:
        raise type(error)(f"{where}{error.detail}", field=error.field) from None
    except UnicodeEncodeError as error:  # a lone surrogate, or typed in another encoding
        raise InvalidSpec(
            f"{where}{error.object!a} has a character that UTF-8 cannot encode; type it as UTF-8."
        ) from None
    return document


def _parse(source: str, overrides: Sequence[str]) -> tuple[dict[str, Any], Types]:
    """Parse a specification file, and return its document and the types of its fields."""
    raw = _read(source)
    suffix = Path(source).suffix.lower()
    if source != STDIN and suffix not in _FORMS:
        known = ", ".join(_FORMS)
        hint = f" To run it: distroml submit -- python {source}" if suffix == ".py" else ""
        raise InvalidSpec(f"{source}: the name must end in one of: {known}; not {suffix!r}.{hint}")
    try:
        text = decode(raw)
        form = _form_of(text) if source == STDIN else _FORMS[suffix]
        document = documents.parse(text, form, _types(has_program=True))
        has_program = document.get("entrypoint") is not None or any(
            map(_SETS_PROGRAM.match, overrides)
        )
        types = _types(has_program=has_program)
        if not has_program:  # parse again, now that the types of the options are known
            document = documents.parse(text, form, types)
    except Unreadable as error:
        raise InvalidSpec(f"{source}: {str(error).rstrip('.')}.", field=error.field) from None
    return document, types


def _types(*, has_program: bool) -> Types:
    """Return the field types by dotted path.

    Variables, tags and labels stay strings, so that 1.10 does not become 1.1. ``has_program`` is true for a job that
    runs the user's own code rather than a built-in model.
    """
    return value_types(JobSpec, has_program=has_program) | {
        "env.*": str,
        "tags": str,
        "tags.*": str,
        "node_selector.*": str,
    }


def _form_of(text: str) -> str:
    """Detect whether ``text`` is JSON or YAML.

    JSON cannot simply be parsed as YAML, which rejects tabs between fields.
    """
    try:
        json_text.parse(text)
    except Unreadable:
        return "json"
    except (ValueError, RecursionError):
        return "yaml"
    return "json"


def _read(source: str) -> bytes:
    try:
        if source == STDIN:
            raw = sys.stdin.buffer.read(MAX_SPEC_BYTES + 1)
        else:
            with open(source, "rb") as file:
                raw = file.read(MAX_SPEC_BYTES + 1)
    except OSError as error:
        raise InvalidSpec(f"{source}: cannot be read: {error.strerror}.") from None
    if len(raw) > MAX_SPEC_BYTES:
        raise InvalidSpec(f"{source}: larger than {MAX_SPEC_BYTES} bytes.")
    return raw


def _override(document: dict[str, Any], override: str, types: Types) -> None:
    path, equals, text = override.partition("=")
    names = path.strip().split(".")
    if not equals or not all(names):
        raise InvalidSpec(f"--set takes dotted.field=value, not {override!r}.", field="--set")
    field = ".".join(names)
    _put(document, field, _value(text, field, override, types), f"--set {override}")


def _put(document: dict[str, Any], path: str, value: Any, where: str) -> None:
    """Set the field at a dotted path, creating missing parents. ``where`` prefixes error messages."""
    names = path.split(".")
    parent: Any = document
    for name in names[:-1]:
        if parent.get(name) is None:  # treat null as missing
            parent[name] = {}
        parent = parent[name]
        if not isinstance(parent, dict):
            kind = type(parent).__name__
            raise InvalidSpec(f"{where}: {name!r} is of type {kind}, it has no fields.", field=path)
    parent[names[-1]] = value


def _value(text: str, field: str, override: str, types: Types) -> Any:
    """Parse the value of a ``--set`` override according to its field's type."""
    try:
        value = json_text.parse(text)
    except (ValueError, RecursionError):
        value = text
    kind = types.get(field)
    if kind is None or value is None or (field == "tags" and isinstance(value, list | dict)):
        return value
    if isinstance(value, str) is (kind is str):
        return unwrapped(value) if value is text else value  # quotes that a Windows shell leaves
    try:
        return read_as(unwrapped(text), kind)
    except Unreadable as error:
        raise InvalidSpec(f"--set {override}: {error}.", field=field) from None
