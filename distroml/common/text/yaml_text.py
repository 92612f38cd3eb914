"""YAML in which unquoted values take their field's type and duplicate fields are rejected."""

from __future__ import annotations

import re
from typing import Any

import yaml

from distroml.common.text.decoding import Unreadable
from distroml.common.text.json_text import repeated
from distroml.common.text.values import Types, read_as

# YAML 1.1 as PyYAML reads it turns 1e-3 into a string, 'no' into false and 1.5.2026 into a date: keep only what JSON
# has, and read every number that JSON reads as one.
_SCALARS = (
    ("bool", r"^(?:true|True|TRUE|false|False|FALSE)$", "tTfF"),
    ("null", r"^(?:~|null|Null|NULL|)$", ["~", "n", "N", ""]),
    ("int", r"^[-+]?(?:0|[1-9][0-9]*)$", "-+0123456789"),
    (
        "float",
        r"^[-+]?(?:[0-9]+\.[0-9]*|\.[0-9]+|[0-9]+(?=[eE]))(?:[eE][-+]?[0-9]+)?$",
        "-+.0123456789",
    ),
    ("merge", r"^<<$", "<"),
)
_TAG = "tag:yaml.org,2002:"


def parse(text: str, types: Types) -> Any:
    """Parse a YAML string. Return None for an empty document.

    Args:
        types: the types of ambiguous unquoted values.

    Raises:
        Unreadable: a field is given twice, a number can be read in two ways, or a character is not
            allowed in YAML.
        ValueError, RecursionError: it is not YAML.
    """

    class Loader(yaml.SafeLoader):
        yaml_implicit_resolvers = {}

    for tag, pattern, first in _SCALARS:
        Loader.add_implicit_resolver(_TAG + tag, re.compile(pattern), list(first))
    try:
        loader = Loader(text)
    except yaml.reader.ReaderError as error:
        line, code = text.count("\n", 0, error.position) + 1, ord(text[error.position])
        reason = f"it has a character that YAML does not allow (U+{code:04X}); remove it"
        raise Unreadable(reason, line=line) from None
    try:
        root = loader.get_single_node()
        if root is None:
            return None
        _check_and_coerce(root, "", types, set())
        return loader.construct_document(root)
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        at = f" (line {mark.line + 1}, column {mark.column + 1})" if mark else ""
        raise ValueError(f"{error.problem or error.context}{at}") from None
    except yaml.YAMLError as error:
        raise ValueError(" ".join(str(error).split())) from None
    finally:
        loader.dispose()


def _check_and_coerce(node: yaml.Node, path: str, types: Types, seen: set[int]) -> None:
    """Reject duplicate fields, and give each unquoted value its field's type."""
    if id(node) in seen or not isinstance(node, yaml.CollectionNode):
        return
    seen.add(id(node))  # an alias is the same node again
    if isinstance(node, yaml.SequenceNode):
        if types.get(path) is str:  # the words of a command
            node.value = [_coerced(element, path, str) for element in node.value]
        for element in node.value:
            _check_and_coerce(element, path, types, seen)
        return
    names = set()
    for place, (key, value) in enumerate(node.value):
        if key.tag == _TAG + "merge" or not isinstance(key, yaml.ScalarNode):
            continue
        field = f"{path}.{key.value}" if path else key.value
        if key.value in names:
            raise repeated(field, key.start_mark.line + 1)
        names.add(key.value)
        if key.tag.startswith(_TAG):  # as in JSON, every name is text
            key.tag = _TAG + "str"
        if kind := types.get(field) or types.get(f"{path}.*"):
            node.value[place] = (key, _coerced(value, field, kind))
        _check_and_coerce(value, field, types, seen)


def _coerced(node: yaml.Node, field: str, kind: type) -> yaml.Node:
    """Return ``node`` converted to its field's type if it is an ambiguous unquoted scalar, otherwise unchanged."""
    if not isinstance(node, yaml.ScalarNode) or node.style or node.tag == _TAG + "null":
        return node
    if not node.tag.startswith(_TAG):
        return node  # such as !env NAME, which is refused
    if (node.tag == _TAG + "str") is (kind is str):
        return node  # it already has the right type, or clearly has another
    try:
        value = read_as(node.value, kind)
    except Unreadable as error:
        line = node.start_mark.line + 1
        raise Unreadable(f"{field}: {error}", line=line, field=field) from None
    text = str(value).lower() if isinstance(value, bool) else str(value)
    tag = _TAG + type(value).__name__
    return yaml.ScalarNode(tag, text, node.start_mark, node.end_mark)
