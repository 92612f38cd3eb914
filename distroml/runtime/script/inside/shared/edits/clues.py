"""Pure evidence that an edit has changed a value, as opposed to a clock, an unseeded draw or a loaded checkpoint.

The evidence is an assignment whose text has changed, a computation from such an assignment, or a literal that is new.
"""

from __future__ import annotations

import ast
import re
import warnings
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Final, NamedTuple

MEMBER: Final = "."
"""The scope of attributes, keys and keyword arguments. That of a global is empty, and that of a local is its function."""
MAX_PARSED, MAX_DERIVATIONS = 32, 8

_WORD: Final = re.compile(r"[^\s,:=\[\]{}\"']+")
_QUOTED: Final = re.compile(r"\"([^\"\n]*)\"|'([^'\n]*)'")
_UNSTEADY: Final = re.compile(
    r"(rand\w*|uuid\d|time|_ns|monotonic|perf_counter|now|today|getpid|mk[sd]temp|token_\w+|normal_?|uniform_?|choice)\("
    r"|(ckpt|checkpoint)\w*(\[|\.get\()"
)
"""Matches an expression that may have another value in each start."""
_PURE: Final = frozenset(
    "abs bool ceil dict float floor format get int join len list max min Path round sqrt str tensor tuple".split()  # noqa: SIM905
)
_CONSTANTS: Final = {"true": True, "false": False, "null": None, "none": None}


_Name = tuple[str, str]
"""A scope and a name. The second argument of a call of ``train`` is named ``train#1``."""


class _Binding(NamedTuple):
    scope: str
    name: str
    expression: str
    where: str
    """The scope in which the expression is evaluated."""
    reads: frozenset[str] = frozenset()
    is_pure: bool = True
    """Whether it calls nothing but arithmetic."""
    literals: tuple[object, ...] = ()
    """Its value, if that is a literal."""


class _Parsed(NamedTuple):
    bindings: set[_Binding]
    literals: Counter[object]
    bound: set[str]


class Clues:
    """What an edit has touched.

    Args:
        edited: the old and the new text of each changed file, by name.
        others: the texts of the Python files that are unchanged.
    """

    def __init__(self, edited: Mapping[str, tuple[bytes, bytes]], others: Iterable[bytes]) -> None:
        self._others = list(others)
        self._names: set[_Name] = set()
        self._derived: set[_Name] = set()
        self._results: set[_Name] = set()
        self._assigned: set[tuple[str, object]] = set()
        self._added: set[object] = set()
        self._removed: set[object] = set()
        self._was_bound: set[str] = set()
        self._parsed: dict[bytes, _Parsed] = {}
        causes: set[_Name] = set()
        for name, texts in edited.items():
            old, new = map(_of_python if name.endswith(".py") else _of_words, texts)
            self._parsed[texts[1]] = new
            self._added |= {*(new.literals - old.literals)}
            self._removed |= {*(old.literals - new.literals)}
            self._was_bound |= old.bound
            replaced = {binding[:2] for binding in old.bindings - new.bindings}
            for binding in new.bindings - old.bindings:
                self._assigned.update((binding.name, value) for value in binding.literals)
                if binding[:2] in replaced or not name.endswith(".py"):
                    self._names.add(binding[:2])
                    causes.update([binding[:2]] * binding.is_pure)
        self._derive(causes)

    def has_changed(self, scope: str, name: str) -> bool:
        """Return whether the edit has changed what is assigned to a name."""
        return (scope, name) in self._names

    def has_reached(self, scope: str, name: str, *, through_calls: bool) -> bool:
        """Return whether a name is computed from one that has changed, by arithmetic or also ``through_calls``."""
        return (scope, name) in (self._results if through_calls else self._derived)

    def is_drawn(self, name: str) -> bool:
        """Return whether the code takes a value of this name from a clock, a random generator or a checkpoint."""
        bindings = (binding for parsed in self._mentioning({name}) for binding in parsed.bindings)
        return any(own.name == name and _UNSTEADY.search(own.expression) for own in bindings)

    def has_assigned(self, name: str, value: object) -> bool:
        """Return whether a new line gives this literal value to a name."""
        return _is_literal(value) and (name, value) in self._assigned

    def has_written(self, old: object, new: object) -> bool:
        """Return whether the edit has put in the literal ``new``. One that is common must have replaced ``old``."""
        if isinstance(old, list | tuple) and isinstance(new, list | tuple):
            pairs = zip(old, new, strict=False)
            return any(self.has_written(*pair) for pair in pairs if pair[0] != pair[1])
        if not _is_literal(new) or new not in self._added:
            return False
        return not _is_common(new) or (_is_literal(old) and old in self._removed)

    def has_added(self, key: object) -> bool:
        """Return whether the edit has put in a key."""
        return _is_literal(key) and (key in self._added or any(key == name for name, _ in self._assigned))  # fmt: skip

    def has_removed(self, name: str) -> bool:
        """Return whether the edit has taken away the last assignment to a name."""
        return name in self._was_bound and not any(
            name in parsed.bound for parsed in self._mentioning({name})
        )

    def _derive(self, causes: set[_Name]) -> None:
        for _ in range(MAX_DERIVATIONS):
            words = {name.partition("#")[0] for _, name in causes}
            shared = {name for scope, name in causes if scope in ("", MEMBER)}
            readers = [
                binding
                for parsed in self._mentioning(words)
                for binding in parsed.bindings
                if any(name in shared or (binding.where, name) in causes for name in binding.reads)
            ]
            self._results |= {binding[:2] for binding in readers}
            causes = {binding[:2] for binding in readers if binding.is_pure} - self._derived
            self._derived |= causes

    def _mentioning(self, names: set[str]) -> list[_Parsed]:
        """Return the edited files, and some that have one of these names. Parsing a whole package would take seconds."""
        words = [name.encode() for name in names]
        texts = [text for text in self._others if any(word in text for word in words)]
        for text in texts[:MAX_PARSED]:
            if text not in self._parsed:
                self._parsed[text] = _of_python(text)
        return [*self._parsed.values()]


def _is_literal(value: object) -> bool:
    return value is None or type(value) in (bool, int, float, str)


def _is_common(literal: object) -> bool:
    return literal is None or (isinstance(literal, int | float) and literal in range(-1, 11))


def _of_words(text: bytes) -> _Parsed:
    """Read a configuration file or a list of arguments, in which a line's first word names the others."""
    parsed = _Parsed(set(), Counter(), set())
    for line in re.split(r"\n|,\s*(?=\"[^\"]*\"\s*:)", text.decode(errors="replace")):
        words = _WORD.findall(line.partition(" #")[0])
        values = [*map(_value_of, words), *("".join(both) for both in _QUOTED.findall(line))]
        parsed.literals.update(values)
        if words:
            name = _as_name(words[0].rpartition(".")[2])
            literals = tuple(values[1:2]) if len(words) == 2 else ()
            parsed.bindings.add(_Binding(MEMBER, name, " ".join(words[1:]), "", literals=literals))
    return parsed


def _value_of(word: str) -> object:
    for kind in (int, float):
        with suppress(ValueError):
            return kind(word)
    return _CONSTANTS.get(word.lower(), word)


def _as_name(option: str) -> str:
    return option.lstrip("-+").replace("-", "_")


def _of_python(text: bytes) -> _Parsed:
    parsed = _Parsed(set(), Counter(), set())
    with suppress(SyntaxError, ValueError, RecursionError), warnings.catch_warnings():
        warnings.simplefilter("ignore")
        for scope, node in _walk(ast.parse(text), "", ""):
            parsed.literals.update(value for value in _literal_in(node) if not _is_common(value))
            parsed.literals.update(filter(_is_common, _given_to_class(node)))
            if name := _bound_by(node):
                parsed.bound.add(name)
            parsed.bindings.update(_binding(scope, *named) for named in _assignments(scope, node))
            parsed.bindings.update(_parameters(scope, node))
    return parsed


def _walk(node: ast.AST, scope: str, prefix: str) -> Iterator[tuple[str, ast.AST]]:
    """Yield each node with its scope. ``prefix`` is what precedes the qualified name of a function that it defines."""
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        scope, prefix = prefix + node.name, f"{prefix}{node.name}.<locals>."
    elif isinstance(node, ast.ClassDef):
        scope, prefix = MEMBER, f"{prefix}{node.name}."
    yield scope, node
    for child in ast.iter_child_nodes(node):
        yield from _walk(child, scope, prefix)


def _literal_in(node: ast.AST) -> tuple[object, ...]:
    match node:
        case ast.Constant(value=value):
            return (value,)
        case ast.UnaryOp(ast.USub(), ast.Constant(value=int() | float() as number)):
            return (-number,)
    return ()


def _given_to_class(node: ast.AST) -> Iterator[object]:
    """Yield the literals with which a node makes an object. Elsewhere a small number is mostly an index or a dimension."""
    if isinstance(node, ast.Call) and _name_in(node.func)[:1].isupper():
        for argument in (*node.args, *(keyword.value for keyword in node.keywords)):
            for item in getattr(argument, "elts", [argument]):
                yield from _literal_in(item)


def _bound_by(node: ast.AST) -> str:
    match node:
        case ast.Name(name, ast.Store()) | ast.Attribute(_, name, ast.Store()) | ast.arg(name):
            return name
        case ast.FunctionDef(name=name) | ast.ClassDef(name=name):
            return name
    return ""


def _assignments(scope: str, node: ast.AST) -> Iterator[tuple[str, str, ast.expr]]:
    """Yield the scope, the name and the expression of each value that a node gives a name."""
    match node:
        case ast.Assign(targets=targets, value=value):
            for target in targets:
                yield from _targets(scope, target, value)
        case ast.AnnAssign(target=target, value=ast.expr() as value):
            yield from _targets(scope, target, value)
        case ast.keyword(arg=str() as name, value=value):
            yield MEMBER, name, value
        case ast.Dict(keys=keys, values=values):
            for key, value in zip(keys, values, strict=True):
                if isinstance(key, ast.Constant):
                    yield MEMBER, str(key.value), value
        case ast.arguments(args=parameters, defaults=defaults):
            for parameter, value in zip(reversed(parameters), reversed(defaults), strict=False):
                yield scope, parameter.arg, value
        case ast.Call(ast.Attribute(attr="add_argument"), [*_, ast.Constant(value=option)], named):
            for keyword in named:
                if keyword.arg == "default":
                    yield MEMBER, _as_name(str(option)), keyword.value
        case ast.Call(function, arguments):
            for index, value in enumerate(arguments):
                yield MEMBER, f"{_name_in(function)}#{index}", value
        case ast.Return(ast.expr() as value):
            yield MEMBER, scope.rpartition(".")[2], value


def _targets(scope: str, target: ast.expr, value: ast.expr) -> Iterator[tuple[str, str, ast.expr]]:
    match target, value:
        case ast.Name(id=name), _:
            yield scope, name, value
        case ast.Attribute(attr=name) | ast.Subscript(slice=ast.Constant(value=str() as name)), _:
            yield MEMBER, name, value
        case ast.Tuple(elts=targets), ast.Tuple(elts=values):
            for pair in zip(targets, values, strict=False):
                yield from _targets(scope, *pair)


def _binding(where: str, scope: str, name: str, expression: ast.expr) -> _Binding:
    reads, is_pure = set(), True
    for node in ast.walk(expression):
        reads.add(_name_in(node))
        is_pure &= not isinstance(node, ast.Call) or _name_in(node.func) in _PURE
    text, literals = ast.unparse(expression), _literal_in(expression)
    return _Binding(scope, name, text, where, frozenset(reads - {""}), is_pure, literals)


def _parameters(scope: str, node: ast.AST) -> Iterator[_Binding]:
    """Yield the parameters of a function, as bindings that read its positional and keyword arguments."""
    if isinstance(node, ast.FunctionDef):
        names = [
            parameter.arg for parameter in node.args.args if parameter.arg not in ("self", "cls")
        ]
        callee = scope.removesuffix(".__init__").rpartition(".")[2]
        for index, name in enumerate(names):
            yield _Binding(scope, name, "", "", frozenset((f"{callee}#{index}", name)))


def _name_in(node: ast.AST) -> str:
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name) | ast.Constant(value=str() as name):
            return name
    return ""
