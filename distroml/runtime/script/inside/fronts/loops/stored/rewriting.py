"""Pure functions that describe a statement as a stored mark, and that apply stored marks to a module's syntax tree.

Every node keeps its line and its columns, so tracebacks, debuggers and ``inspect`` show the file as it is.
"""

from __future__ import annotations

import ast
import hashlib
from collections.abc import Iterator, Sequence
from typing import Final, Literal, TypeVar

from distroml.runtime.script.inside.fronts.loops.stored.file import StoredMark

Statement = ast.For | ast.While | ast.Assign | ast.AnnAssign
N = TypeVar("N", bound=ast.AST)

MODULE: Final = "<module>"
DIGEST_CHARACTERS: Final = 16
MAX_SHOWN_CHARACTERS: Final = 100
_PROCESS: Final = f"{__package__}.process"
_FUNCTIONS: Final = ast.FunctionDef | ast.AsyncFunctionDef


class Changed(Exception):
    """A module no longer has the code that a mark was proved for."""

    def __init__(self, mark: StoredMark) -> None:
        super().__init__(mark)
        self.mark = mark


def describe(
    tree: ast.Module,
    statement: Statement,
    mark: Literal["epochs", "batches"],
    *,
    file: str,
    module: str,
) -> StoredMark:
    """Return the stored mark for a statement of ``tree``."""
    name, code = [pair for pair in _code_in(tree) if statement in _statements(pair[1])][-1]
    shown = ast.unparse(statement).partition("\n")[0].removesuffix(":")
    return StoredMark(
        file=file,
        module=module,
        function=name,
        statement=shown[:MAX_SHOWN_CHARACTERS],
        index=_statements(code).index(statement),
        mark=mark,
        digest=_digest(code),
    )


def can_mark(statement: Statement) -> bool:
    """Return whether ``apply`` keeps a statement's meaning. It moves the ``else`` of a ``while`` loop into that loop."""
    rest = statement.orelse if isinstance(statement, ast.While) else []
    nodes = (node for part in rest for node in ast.walk(part))
    return not any(isinstance(node, ast.Break | ast.Continue) for node in nodes)


def apply(tree: ast.Module, marks: Sequence[StoredMark]) -> ast.Module:
    """Change ``tree`` such that its statements call ``process.loop`` or ``process.iterator``, and return it.

    Raises:
        Changed: the code of one of the marks is not as it was. Nothing has been changed then.
    """
    functions = {_find(tree, mark): mark.mark for mark in marks}

    class Marker(ast.NodeTransformer):
        def visit(self, node: ast.AST) -> ast.AST:
            self.generic_visit(node)
            if isinstance(node, Statement) and node in functions:
                return _marked(node, functions[node])
            return node

    Marker().visit(tree)
    return tree


def _find(tree: ast.Module, mark: StoredMark) -> Statement:
    for name, code in _code_in(tree):
        if name == mark.function and _digest(code) == mark.digest:
            for statement in _statements(code)[mark.index :][:1]:
                if can_mark(statement):
                    return statement
    raise Changed(mark)


def _marked(node: Statement, function: str) -> ast.stmt:
    if isinstance(node, ast.For):
        node.iter = _call("loop", function, node.iter)
    elif isinstance(node, ast.While):
        return _as_for(node, function)
    elif node.value is not None:
        node.value = _call("iterator", function, node.value)
    return node


def _as_for(loop: ast.While, function: str) -> ast.stmt:
    """Return an endless ``for`` statement that leaves where the condition fails. Its target is no variable."""
    test = loop.test
    new = _at(loop, ast.parse("for {}[0] in None:\n  if not None: break").body[0])
    assert isinstance(new, ast.For)
    check = _at(test, new.body[0])
    assert isinstance(check, ast.If)
    assert isinstance(check.test, ast.UnaryOp)
    check.test.operand, check.body = test, [*loop.orelse, *check.body]
    new.iter = _call("loop", function, _at(test, ast.Constant(None)), is_endless=True)
    new.body += loop.body
    return new


def _call(name: str, function: str, value: ast.expr, *, is_endless: bool = False) -> ast.expr:
    # A global would have to be added to the module, and would be missing where a function is sent by value.
    process = f"__import__({_PROCESS!r}, fromlist=('loop',))"
    argument = f"{process}.endless()" if is_endless else "None"
    call = _at(value, ast.parse(f"{process}.{name}({function!r}, {argument})", mode="eval").body)
    assert isinstance(call, ast.Call)
    if not is_endless:
        call.args[1] = value
    return call


def _at(place: ast.AST, new: N) -> N:
    for node in ast.walk(new):
        ast.copy_location(node, place)
    return new


def _code_in(tree: ast.Module) -> Iterator[tuple[str, ast.AST]]:
    """Yield what a mark can bind to, with its name: each statement of the module itself, and then each function.

    Binding to all of a script's top level would let any edit of a constant drop the marks.
    """
    for statement in tree.body:
        if not isinstance(statement, _FUNCTIONS | ast.ClassDef):
            yield MODULE, statement
    yield from _functions_in(tree, "")


def _functions_in(node: ast.AST, prefix: str) -> Iterator[tuple[str, ast.AST]]:
    for child in ast.iter_child_nodes(node):
        if isinstance(child, _FUNCTIONS):
            yield prefix + child.name, child
            yield from _functions_in(child, f"{prefix}{child.name}.<locals>.")
        elif isinstance(child, ast.ClassDef):
            yield from _functions_in(child, f"{prefix}{child.name}.")
        elif not isinstance(child, ast.expr):
            yield from _functions_in(child, prefix)


def _statements(code: ast.AST) -> list[Statement]:
    found = (node for node in ast.walk(code) if isinstance(node, Statement))
    return sorted(found, key=lambda node: (node.lineno, node.col_offset))


def _digest(code: ast.AST) -> str:
    return hashlib.sha256(ascii(_outline(code)).encode()).hexdigest()[:DIGEST_CHARACTERS]


def _outline(node: object) -> object:
    """Return a node without docstrings and empty fields. Unlike ``ast.dump``, that is the same in each release of Python."""
    if isinstance(node, list):
        return [_outline(item) for item in node if not _is_void(item)]
    if not isinstance(node, ast.AST):
        return node
    fields = sorted(ast.iter_fields(node), key=lambda field: field[0])
    kept = [(name, _outline(value)) for name, value in fields if value is not None and value != []]
    return type(node).__name__, kept


def _is_void(node: object) -> bool:
    match node:
        case ast.Expr(value=ast.Constant(value=str())):
            return True
    return False
