"""Evaluates filters on samples with SQL's three-valued logic: true, false, or None if a null decides.

Readers repeat the evaluation done at registration, so the semantics must never change.
"""

from __future__ import annotations

import contextlib
import operator
import re
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any, Final, NamedTuple, TypeAlias

import numpy as np

from distroml.common.text.suggestions import meant
from distroml.runtime.datasets.queries import casts, paths
from distroml.runtime.datasets.queries.filter_syntax import Literal, Name, Node, Operation, nodes_in
from distroml.runtime.datasets.schema import labels
from distroml.runtime.datasets.schema.value_types import ValueType

Hint: TypeAlias = str | dict[str, int]
"""Type information that a field's values do not carry: ``time``, a narrow float type, or labels by class name."""

_TIME: Final = "time"
_ISO: Final = re.compile(
    r"(\d{4})-(\d\d)-(\d\d)(?:[T ](\d\d):(\d\d)(?::(\d\d)(?:\.(\d{1,9}))?)? ?(?:Z|([-+])(\d\d)(?::?(\d\d))?)?)?",
    re.ASCII,
)
_OPERATORS: Final = {
    "==": operator.eq,
    "!=": operator.ne,
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}

_Get = Callable[[dict[str, Any]], Any]


class Mismatch(ValueError):
    """Raised when a filter cannot be applied to a value. The message is a clause to follow "the filter"."""


class Placeholder(str):
    """A marker like ``NA`` in an otherwise empty CSV column. It is a string when compared to strings, else null."""


class _Time(NamedTuple):
    utc: datetime
    nanoseconds: int


_KINDS: Final[dict[type, str]] = {
    int: "number",
    float: "number",
    bool: "truth",
    str: "text",
    Placeholder: "text",
    _Time: _TIME,
}


def hint_for(tree: Node, name: str, type: ValueType, classes: Sequence[str]) -> Hint:
    """Return the ``Hint`` for a filtered field, empty if none is needed. Raise ``Mismatch`` for an unknown class."""
    if not classes:
        item = type.item.name.partition("[")[0]
        is_time = item.startswith(("timestamp", "date"))
        return _TIME if is_time else item if item in ("float16", "float32") else ""
    texts = [
        operand.value
        for node in nodes_in(tree)
        if isinstance(node, Operation) and Name(name) in node.operands
        for operand in node.operands
        if isinstance(operand, Literal) and isinstance(operand.value, str)
    ]
    for text in texts:
        if classes.count(text) != 1:
            problem = "has twice" if text in classes else f"does not have{meant(text, classes)}"
            raise Mismatch(
                f"names the class {casts.shown(text)}, which {name!r} {problem}; its classes are {labels.shown(classes)}"
            )
    return {text: classes.index(text) for text in texts}


def condition(node: Node, hints: Mapping[str, Hint]) -> _Get:
    """Compile a filter into a predicate on samples. Both compiling and calling it may raise ``Mismatch``."""
    get = _compiled(node, hints)
    if isinstance(node, Operation) and node.operator not in ("len", "timestamp"):
        return get

    def truth(sample: dict[str, Any]) -> bool | None:
        value = get(sample)
        if value is None or type(value) is Placeholder:
            return None
        if type(value) is not bool:
            raise Mismatch(
                f"needs true or false, not {_described(node, value)}; compare it with a value"
            )
        return bool(value)

    return truth


def _compiled(node: Node, hints: Mapping[str, Hint]) -> _Get:
    if isinstance(node, Literal):
        return lambda sample: node.value
    if isinstance(node, Name):
        return lambda sample: paths.value_at(sample, node.name)
    if node.operator in ("and", "or", "not"):
        parts = [condition(operand, hints) for operand in node.operands]
        if node.operator == "not":
            return lambda sample: None if (value := parts[0](sample)) is None else not value
        return _junction(parts, decisive=node.operator == "or")
    if node.operator in ("is null", "len", "timestamp"):
        (inner,) = node.operands
        get = _compiled(inner, hints)
        if node.operator == "is null":
            return lambda sample: (value := get(sample)) is None or type(value) is Placeholder
        function = _length if node.operator == "len" else _time
        return lambda sample: function(inner, get(sample))
    left, *others = _aligned(node.operands, hints)
    if node.operator == "among":
        return _among(node, left, [get({}) for get in others])
    return (_within if node.operator == "in" else _comparison)(node, left, others[0])


def _junction(parts: list[_Get], *, decisive: bool) -> _Get:
    def joined(sample: dict[str, Any]) -> bool | None:
        result: bool | None = not decisive
        for part in parts:
            if (value := part(sample)) is decisive:
                return bool(value)
            if value is None:
                result = None
        return result

    return joined


def _aligned(operands: Sequence[Node], hints: Mapping[str, Hint]) -> list[_Get]:
    """Compile the operands of a comparison, converting literals to the type of the field they are compared with."""
    hint = next(
        (
            hints[operand.name]
            for operand in operands
            if isinstance(operand, Name) and operand.name in hints
        ),
        "",
    )
    is_time = hint == _TIME or any(
        getattr(operand, "operator", "") == "timestamp" for operand in operands
    )

    def aligned(node: Node) -> _Get:
        if not isinstance(node, Literal):
            get = _compiled(node, hints)
            return (lambda sample: _time(node, get(sample))) if is_time else get
        value: Any = node.value
        if is_time:
            value = _time(node, value)
        elif isinstance(hint, dict):
            value = hint.get(value, value)
        elif type(value) is float:
            with contextlib.suppress(OverflowError):
                value = casts.rounded(value, hint)
        return lambda sample: value

    return [aligned(operand) for operand in operands]


def _comparison(node: Operation, left: _Get, right: _Get) -> _Get:
    holds = _OPERATORS[node.operator]

    def compared(sample: dict[str, Any]) -> bool | None:
        value, other = left(sample), right(sample)
        return holds(value, other) if _are_comparable(node, value, other) else None

    return compared


def _among(node: Operation, left: _Get, values: list[Any]) -> _Get:
    known = frozenset(values)

    def is_among(sample: dict[str, Any]) -> bool | None:
        value = left(sample)
        return value in known if _are_comparable(node, value, values[0]) else None

    return is_among


def _within(node: Operation, left: _Get, right: _Get) -> _Get:
    def has(sample: dict[str, Any]) -> bool | None:
        value, container = left(sample), right(sample)
        container = container.tolist() if type(container) is np.ndarray else container
        if type(container) is list and value is not None:
            return any(_are_comparable(node, value, item) and value == item for item in container)
        if not _are_comparable(node, value, container):
            return None
        if not isinstance(container, str):
            raise Mismatch(
                f"looks into {_described(node.operands[1], container)}, which is no list or text"
            )
        return value in container

    return has


def _are_comparable(node: Operation, value: Any, other: Any) -> bool:
    """Return True for values of comparable types and False if either is null. Otherwise raise ``Mismatch``."""
    kind = _KINDS.get(type(value))
    if kind and kind == _KINDS.get(type(other)):
        return True
    if value is None or other is None or Placeholder in (type(value), type(other)):
        return False
    first, second = node.operands[:2]
    raise Mismatch(f"cannot compare {_described(first, value)} with {_described(second, other)}")


def _length(node: Node, value: Any) -> int | None:
    try:
        return None if value is None else len(value)
    except TypeError:
        raise Mismatch(f"takes the length of {_described(node, value)}, which has none") from None


def _time(node: Node, value: Any) -> Any:
    """Parse an ISO 8601 value, or a list of them. The zone defaults to UTC, and the time of day to midnight."""
    if value is None or type(value) in (Placeholder, _Time):
        return value if type(value) is _Time else None
    if type(value) is list:
        return [_time(node, item) for item in value]
    if match := isinstance(value, str) and _ISO.fullmatch(value):
        *parts, fraction, sign, hours, minutes = match.groups("0")
        year, month, day, hour, minute, second = map(int, parts)
        ahead = timedelta(hours=int(hours), minutes=int(minutes)) * (-1 if sign == "-" else 1)
        with contextlib.suppress(ValueError, OverflowError):
            utc = datetime(year, month, day, hour, minute, second) - ahead
            return _Time(utc, int(fraction.ljust(9, "0")))
    raise Mismatch(f"needs a time such as '2024-05-31T12:00:00Z', not {_described(node, value)}")


def _described(node: Node, value: Any) -> str:
    kind = {"number": "the number ", "text": "the text "}.get(_KINDS.get(type(value), ""), "")
    description = "a time" if type(value) is _Time else f"{kind}{casts.shown(value)}"
    return f"{description} in {node.name!r}" if isinstance(node, Name) else description
