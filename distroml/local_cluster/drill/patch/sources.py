"""Pure functions that wrap loops and iterators in a Python file, and leave all of its other bytes as they are."""

from __future__ import annotations

import ast
import codecs
import contextlib
import difflib
import io
import os
import re
import tokenize
from collections.abc import Iterator, Sequence
from typing import Final, Literal, NamedTuple

from distroml.runtime.script.inside.injected.drill.rounds import parse

Function = Literal["epochs", "batches"]
Edit = tuple[int, int, str]
"""The start and end of some bytes, and the text that replaces them."""

_FUNCTIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef)
_UP_TO_COLON: Final = re.compile(rb"(?:#[^\r\n]*|[^:#])*")
_KEYWORD: Final = re.compile(rb"while[ \t]*")


class NoPatch(Exception):
    """No patch can be proposed. The message says why, as a sentence."""


class Mark(NamedTuple):
    """A loop, or the assignment of an iterator, with the function of DistroML that is to wrap it."""

    file: str
    node: ast.For | ast.While | ast.Assign | ast.AnnAssign
    function: Function

    @property
    def place(self) -> str:
        return f"{self.file}:{self.node.lineno}"


class Source:
    """A parsed Python file.

    Raises:
        NoPatch: this Python cannot parse it.
    """

    def __init__(self, file: str, data: bytes) -> None:
        self.data = data
        self._first = len(codecs.BOM_UTF8) if data.startswith(codecs.BOM_UTF8) else 0
        # Unlike a text, bytes are split only where Python ends a line.
        self._lines = data[self._first :].splitlines(keepends=True)
        try:
            encoding, _ = tokenize.detect_encoding(iter(self._lines).__next__)
            self._encoding = encoding
            self.tree = parse(b"\n".join(data[self._first :].splitlines()).decode(encoding) + "\n")
        except (SyntaxError, ValueError) as error:
            raise NoPatch(f"The drill's Python cannot parse {file}: {error}.") from None

    def scope_of(self, line: int) -> ast.Module | ast.FunctionDef | ast.AsyncFunctionDef:
        """Return the innermost function that contains ``line``, or else the module."""
        functions = [
            node
            for node in ast.walk(self.tree)
            if isinstance(node, _FUNCTIONS) and node.lineno <= line <= (node.end_lineno or 0)
        ]
        return functions[-1] if functions else self.tree

    def marked(self, marks: Sequence[Mark]) -> bytes:
        """Return the file with ``marks`` applied, and with the import that they need.

        Raises:
            NoPatch: a loop cannot be written as a ``for`` statement.
        """
        edits = [edit for mark in marks for edit in self._edits(mark)]
        if not all(self._has_import(mark.node.lineno) for mark in marks):
            edits.append(self._import())
        data = self.data
        for start, end, text in sorted(edits, reverse=True):
            data = data[:start] + text.encode() + data[end:]
        return data

    def _edits(self, mark: Mark) -> list[Edit]:
        node, call = mark.node, f"distroml.{mark.function}("
        if isinstance(node, ast.While):
            return self._as_for(node, call, mark.place)
        value = node.iter if isinstance(node, ast.For) else node.value
        assert value is not None
        start, end = self._span(value)
        is_bare = not _is_one_argument(self.data[start:end].decode(self._encoding), value)
        return [(start, start, call + "(" * is_bare), (end, end, ")" + ")" * is_bare)]

    def _as_for(self, loop: ast.While, call: str, place: str) -> list[Edit]:
        test, scope = loop.test, self.scope_of(loop.lineno)
        bound = {*names_bound_in(scope), *names_bound_in(self.tree)}
        iter_, int_, bool_ = (
            f"__import__('builtins').{name}" if name in bound else name
            for name in ("iter", "int", "bool")
        )
        read = {
            node.id
            for node in ast.walk(scope)
            if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load)
        }
        target = "_"
        while target in read:
            target += "_"
        start, colon = self._span(loop)[0], _end_of(_UP_TO_COLON, self.data, self._span(test)[1])
        head = f"for {target} in {call}{iter_}("
        if isinstance(test, ast.Constant):
            return [(start, colon, f"{head}{int_}, 1))")]
        unfit = (ast.NamedExpr, ast.Await, ast.Yield, ast.YieldFrom)
        if any(isinstance(node, unfit) for node in ast.walk(test)):
            raise NoPatch(
                f"The condition of the loop at {place} cannot move into a lambda. Drill with --mark, which changes "
                "no line."
            )
        is_truth = isinstance(test, ast.Compare) or (
            isinstance(test, ast.UnaryOp) and isinstance(test.op, ast.Not)
        )
        before, after = ("", "") if is_truth else (f"{bool_}(", ")")
        return [
            (start, _end_of(_KEYWORD, self.data, start), f"{head}lambda: {before}"),
            (colon, colon, f"{after}, False))"),
        ]

    def _has_import(self, line: int) -> bool:
        scope = self.scope_of(line)
        statements = [statement for statement in scope.body if statement.lineno < line]
        statements += self.tree.body if scope is not self.tree else []
        attempts = [statement for statement in statements if isinstance(statement, ast.Try)]
        statements += [statement for attempt in attempts for statement in attempt.body]
        return any(
            alias.name.partition(".")[0] == "distroml" and alias.asname is None
            for statement in statements
            if isinstance(statement, ast.Import)
            for alias in statement.names
        )

    def _import(self) -> Edit:
        """Return the edit that imports DistroML before the first statement that may follow an import."""
        last_line, body = 0, self.tree.body
        for statement in body:
            is_docstring = statement is body[0] and ast.get_docstring(self.tree) is not None
            is_future = isinstance(statement, ast.ImportFrom) and statement.module == "__future__"
            if not (is_docstring or is_future or statement.lineno == last_line):
                break
            last_line = statement.end_lineno or 0
        line = min(node.lineno for node in (statement, *getattr(statement, "decorator_list", ())))
        # A comment directly above a function or a loop belongs to it.
        while line - 1 > max(last_line, 2) and not isinstance(
            statement, ast.Import | ast.ImportFrom
        ):
            if not self._lines[line - 2].startswith(b"#"):
                break
            line -= 1
        ending = re.search(rb"\r\n?|\n", b"".join(self._lines[line - 1 :]) + b"\n")
        assert ending is not None
        start = self._offset(line, 0)
        return start, start, f"import distroml{ending[0].decode()}"

    def _span(self, node: ast.expr | ast.stmt) -> tuple[int, int]:
        end = self._offset(node.end_lineno or 0, node.end_col_offset or 0)
        return self._offset(node.lineno, node.col_offset), end

    def _offset(self, line: int, column: int) -> int:
        """Return the index of a position in the file. ``ast`` counts columns in UTF-8, whatever the file's encoding."""
        before = self._lines[line - 1].decode(self._encoding).encode()[:column].decode()
        return (
            self._first
            + sum(map(len, self._lines[: line - 1]))
            + len(before.encode(self._encoding))
        )


def nodes_in(scope: ast.AST) -> Iterator[ast.AST]:
    """Yield the nodes below ``scope``, without the insides of the functions and classes that it defines."""
    for child in ast.iter_child_nodes(scope):
        yield child
        if not isinstance(child, (*_FUNCTIONS, ast.ClassDef, ast.Lambda)):
            yield from nodes_in(child)


def names_bound_in(scope: ast.AST) -> Iterator[str]:
    """Yield the variables to which the code of ``scope`` gives a value."""
    for node in nodes_in(scope):
        if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            yield node.id
        elif isinstance(node, ast.arg):
            yield node.arg
        elif isinstance(node, ast.alias):
            yield node.asname or node.name
        elif isinstance(node, (*_FUNCTIONS, ast.ClassDef)):
            yield node.name


def diff(path: str, old: bytes, new: bytes) -> bytes:
    """Return a file's change as a unified diff for ``patch -p1`` and ``git apply``."""
    name = os.fsencode(path) + b"\t" * (
        " " in path
    )  # without the tab, patch ends a name at a space
    lines = difflib.diff_bytes(
        difflib.unified_diff,
        io.BytesIO(old).readlines(),
        io.BytesIO(new).readlines(),
        b"a/" + name,
        b"b/" + name,
    )
    return b"".join(
        line if line.endswith(b"\n") else line + b"\n\\ No newline at end of file\n"
        for line in lines
    )


def _is_one_argument(text: str, value: ast.expr) -> bool:
    """Return whether an expression needs no parentheses of its own in a call, as a bare tuple does."""
    with contextlib.suppress(SyntaxError):
        match parse(f"f({text})").body:
            case [ast.Expr(value=ast.Call(args=[argument]))]:
                return ast.dump(argument) == ast.dump(value)
    return False


def _end_of(pattern: re.Pattern[bytes], data: bytes, start: int) -> int:
    match = pattern.match(data, start)
    assert match is not None
    return match.end()
