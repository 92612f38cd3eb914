"""What a filter says of a sample: true, false, or None where that depends on a null, as in SQL.

Readers evaluate again what the registration has evaluated, so a result never changes.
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
"""What a field's values do not show: ``time``, a narrow float, or the labels of the classes that the filter names."""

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
    """A filter does not fit a value. The message follows "the filter"."""


class Placeholder(str):
    """Such as ``NA`` in a column of CSV that has nothing else: text where it is compared with text, and otherwise null."""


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
    """Empty where none is needed. Raises ``Mismatch`` for a class that there is not."""
    if not classes:
        item = type.item.name.partition("[")[0]
        is_time = item.startswith(("timestamp", "date"))
        return _TIME if is_time else item if item in ("float16", "float32") else ""
    texts = [
        one.value
        for node in nodes_in(tree)
        if isinstance(node, Operation) and Name(name) in node.operands
        for one in node.operands
        if isinstance(one, Literal) and isinstance(one.value, str)
    ]
    for text in texts:
        if classes.count(text) != 1:
            problem = "has twice" if text in classes else f"does not have{meant(text, classes)}"
            raise Mismatch(
                f"names the class {casts.shown(text)}, which {name!r} {problem}; its classes are {labels.shown(classes)}"
            )
    return {text: classes.index(text) for text in texts}


def condition(node: Node, hints: Mapping[str, Hint]) -> _Get:
    """The filter as a function of a sample. Both raise ``Mismatch``."""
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
        parts = [condition(one, hints) for one in node.operands]
        if node.operator == "not":
            return lambda sample: None if (found := parts[0](sample)) is None else not found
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
        answer: bool | None = not decisive
        for part in parts:
            if (found := part(sample)) is decisive:
                return bool(found)
            if found is None:
                answer = None
        return answer

    return joined


def _aligned(operands: Sequence[Node], hints: Mapping[str, Hint]) -> list[_Get]:
    """What is compared, with literals in the type of the field beside them."""
    hint = next(
        (hints[one.name] for one in operands if isinstance(one, Name) and one.name in hints), ""
    )
    is_time = hint == _TIME or any(getattr(one, "operator", "") == "timestamp" for one in operands)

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

    return [aligned(one) for one in operands]


def _comparison(node: Operation, left: _Get, right: _Get) -> _Get:
    holds = _OPERATORS[node.operator]

    def compared(sample: dict[str, Any]) -> bool | None:
        one, other = left(sample), right(sample)
        return holds(one, other) if _are_comparable(node, one, other) else None

    return compared


def _among(node: Operation, left: _Get, values: list[Any]) -> _Get:
    known = frozenset(values)

    def is_among(sample: dict[str, Any]) -> bool | None:
        one = left(sample)
        return one in known if _are_comparable(node, one, values[0]) else None

    return is_among


def _within(node: Operation, left: _Get, right: _Get) -> _Get:
    def has(sample: dict[str, Any]) -> bool | None:
        one, many = left(sample), right(sample)
        many = many.tolist() if type(many) is np.ndarray else many
        if type(many) is list and one is not None:
            return any(_are_comparable(node, one, item) and one == item for item in many)
        if not _are_comparable(node, one, many):
            return None
        if not isinstance(many, str):
            raise Mismatch(
                f"looks into {_described(node.operands[1], many)}, which is no list or text"
            )
        return one in many

    return has


def _are_comparable(node: Operation, one: Any, other: Any) -> bool:
    """False where one is null."""
    kind = _KINDS.get(type(one))
    if kind and kind == _KINDS.get(type(other)):
        return True
    if one is None or other is None or Placeholder in (type(one), type(other)):
        return False
    first, second = node.operands[:2]
    raise Mismatch(f"cannot compare {_described(first, one)} with {_described(second, other)}")


def _length(node: Node, value: Any) -> int | None:
    try:
        return None if value is None else len(value)
    except TypeError:
        raise Mismatch(f"takes the length of {_described(node, value)}, which has none") from None


def _time(node: Node, value: Any) -> Any:
    """Without a zone it is UTC, and a date is its midnight."""
    if value is None or type(value) in (Placeholder, _Time):
        return value if type(value) is _Time else None
    if type(value) is list:
        return [_time(node, one) for one in value]
    if found := isinstance(value, str) and _ISO.fullmatch(value):
        *parts, fraction, sign, hours, minutes = found.groups("0")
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
