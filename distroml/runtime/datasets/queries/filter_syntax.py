"""Parses filter expressions. They have no loops, patterns or user functions, so their length bounds their cost.

By example::

    lang == 'en' and not (0 < score <= 0.5)    # SQL's =, <> and uppercase keywords also work
    lang in ['en', 'de'] or 'python' in tags   # also a substring: 'http' not in text
    note is not null and len(text) >= 200      # len counts characters, items or bytes
    meta.lang == 'en' and `first name` != ''
    day >= '2024-05-01'                        # a date or timestamp of a table; midnight, and UTC by default
    timestamp(created) < '2024-05-01T12:00+02:00'
    label == 'cat'                             # a label, by the name of its class

A filter may use fields that ``--columns`` omits, and sees the values after their casts.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import lru_cache
from typing import Final, NamedTuple, NoReturn, TypeAlias

from distroml.errors import InvalidDataset

MAX_CHARACTERS = 2048
MAX_DEPTH = 32

_REMEMBERED_FILTERS: Final = 64
_TOKEN: Final = re.compile(
    r"""(?P<number>[-+]?(?:[0-9]+(?:_[0-9]+)*\.?[0-9]*|\.[0-9]+)(?:[eE][-+]?[0-9]{1,3})?(?![\w.]))
      | (?P<text>'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*")
      | (?P<name>(?:`[^`]+`|[^\W\d]\w*)(?:\.(?:`[^`]+`|\w+))*)
      | (?P<sign>[=!<>]=|<>|[=<>()\[\],])
      | (?P<other>\S)""",
    re.VERBOSE | re.DOTALL,
)
_WORDS: Final = frozenset({"and", "or", "not", "in", "is", "null", "none", "true", "false"})
_SAME: Final = {"=": "==", "<>": "!=", "none": "null"}
_COMPARISONS: Final = ("==", "!=", "<", "<=", ">", ">=")
_FUNCTIONS: Final = ("len", "timestamp")
_ESCAPES: Final = {"n": "\n", "t": "\t", "r": "\r", "\\": "\\", "'": "'", '"': '"'}
_ADVICE: Final = {
    "&": "write and",
    "|": "write or",
    "!": "write not",
    "~": "write not",
    "'": "the quote is not closed",
    '"': "the quote is not closed",
    "`": "the backtick is not closed",
    "null": "write `is null` or `is not null`",
}
_NAMING: Final = "a name with spaces or signs goes in `backticks`, text and dates in 'quotes'"

Constant: TypeAlias = bool | int | float | str


@dataclass(frozen=True)
class Literal:
    value: Constant


@dataclass(frozen=True)
class Name:
    name: str


@dataclass(frozen=True)
class Operation:
    """An operator applied to operands in a filter's syntax tree.

    The operator is a comparison, a function, ``and``, ``or``, ``not``, ``is null``, ``in``, or ``among``, which stands
    for ``in`` with a list of literals.
    """

    operator: str
    operands: tuple[Node, ...]


Node: TypeAlias = Literal | Name | Operation


class _Token(NamedTuple):
    kind: str
    """The token's type. For keywords and operators, this is their normalized text."""
    text: str
    at: int


@lru_cache(_REMEMBERED_FILTERS)
def parse(text: str) -> Node:
    """Parse a filter into a syntax tree. Raise ``InvalidDataset`` with the position of any error."""
    if len(text) > MAX_CHARACTERS:
        raise InvalidDataset(f"A filter has at most {MAX_CHARACTERS:,} characters.")
    return _Parser(text).whole()


def nodes_in(node: Node) -> Iterator[Node]:
    yield node
    for operand in node.operands if isinstance(node, Operation) else ():
        yield from nodes_in(operand)


def names_in(node: Node) -> list[str]:
    return list(dict.fromkeys(child.name for child in nodes_in(node) if isinstance(child, Name)))


def _tokens(text: str) -> Iterator[_Token]:
    for match in _TOKEN.finditer(text):
        kind, word = match.lastgroup or "", match[0].lower()
        if kind == "sign" or word in _WORDS:
            kind = _SAME.get(word, word)
        yield _Token(kind, match[0], match.start())
    yield _Token("end", "", len(text))


class _Parser:
    def __init__(self, text: str) -> None:
        self._tokens, self._at, self._depth = list(_tokens(text)), 0, 0

    def whole(self) -> Node:
        node = self._either()
        self._expect("end", "and, or, or a comparison")
        if not names_in(node):
            self._fail(f"it names no field; {_NAMING}", self._tokens[0])
        return node

    def _either(self) -> Node:
        return self._joined("or", lambda: self._joined("and", self._negated))

    def _joined(self, word: str, part: Callable[[], Node]) -> Node:
        parts = [part()]
        while self._takes(word):
            parts.append(part())
        return parts[0] if len(parts) == 1 else Operation(word, tuple(parts))

    def _negated(self) -> Node:
        if self._takes("not"):
            return Operation("not", (self._deeper(self._negated),))
        return self._comparison()

    def _deeper(self, part: Callable[[], Node]) -> Node:
        self._depth += 1
        if self._depth > MAX_DEPTH:
            self._fail(f"it is nested more than {MAX_DEPTH} deep", self._next)
        node = part()
        self._depth -= 1
        return node

    def _comparison(self) -> Node:
        first, left = self._next, self._operand()
        if self._next.kind in ("is", "not", "in"):
            is_null, is_negated = self._takes("is"), self._takes("not")
            self._expect(*["null" if is_null else "in"] * 2)
            test = Operation("is null", (left,)) if is_null else self._membership(left)
            self._check_named(test, first)
            return Operation("not", (test,)) if is_negated else test
        links: list[Node] = []
        while (operator := self._next.kind) in _COMPARISONS:
            self._at += 1
            links.append(Operation(operator, (left, right := self._operand())))
            self._check_named(links[-1], first)
            left = right
        return left if not links else links[0] if len(links) == 1 else Operation("and", (*links,))

    def _check_named(self, test: Node, first: _Token) -> None:
        """Reject a comparison that refers to no field, since it would retain either all samples or none.

        This catches "a b", which is an identifier in SQL but a string here.
        """
        if not names_in(test):
            self._fail(f"this comparison names no field; {_NAMING}", first)

    def _membership(self, left: Node) -> Node:
        end = {"[": "]", "(": ")"}.get(self._next.kind)
        if end is None:
            return Operation("in", (left, self._operand()))
        self._at += 1
        items: list[Literal] = []
        while not (items and self._takes(end)):
            token = self._next
            items.append(self._literal("a number or 'text'"))
            if _kind_of(items[-1].value) != _kind_of(items[0].value):
                self._fail("the values of a list are of one type", token)
            if self._next.kind != end:
                self._expect(",", f"a comma or {end}")
        return Operation("among", (left, *items))

    def _operand(self) -> Node:
        token = self._next
        if self._takes("("):
            node = self._deeper(self._either)
        elif not self._takes("name"):
            return self._literal("a field or a value")
        elif not self._takes("("):
            return Name(token.text.replace("`", ""))
        elif token.text.lower() in _FUNCTIONS:
            node = Operation(token.text.lower(), (self._deeper(self._operand),))
        else:
            self._fail(f"the only functions are {' and '.join(_FUNCTIONS)}", token)
        self._expect(")", "a closing parenthesis")
        return node

    def _literal(self, wanted: str) -> Literal:
        kind, text, _ = token = self._next
        if kind not in ("number", "text", "true", "false"):
            self._unexpected(wanted)
        self._at += 1
        if kind == "number":
            return Literal(float(text) if set(text) & set(".eE") else int(text))
        if kind != "text":
            return Literal(kind == "true")
        try:
            return Literal(re.sub(r"(?s)\\(.)", lambda match: _ESCAPES[match[1]], text[1:-1]))
        except KeyError:
            self._fail(r"a backslash goes before n, t, r, a quote or another backslash", token)

    @property
    def _next(self) -> _Token:
        return self._tokens[self._at]

    def _takes(self, kind: str) -> bool:
        is_there = self._next.kind == kind
        self._at += is_there
        return is_there

    def _expect(self, kind: str, wanted: str) -> None:
        if not self._takes(kind):
            self._unexpected(wanted)

    def _unexpected(self, wanted: str) -> NoReturn:
        token = self._next
        advice = _ADVICE.get(token.text) or _ADVICE.get(token.kind)
        if not advice and token.kind in ("name", "number", "other"):
            advice = f"expected {wanted}; {_NAMING}"
        self._fail(advice or f"expected {wanted}", token)

    def _fail(self, problem: str, token: _Token) -> NoReturn:
        place = f"character {token.at + 1} ({token.text[:40]!r})" if token.text else "its end"
        raise InvalidDataset(
            f"The filter cannot be read at {place}: {problem}.", field="parsing.filter"
        )


def _kind_of(value: Constant) -> type:
    return float if type(value) is int else type(value)
