"""Reads from a script's source whether its loop over ``run.steps`` may be left before its last step."""

from __future__ import annotations

import ast
import linecache
from types import FrameType


def may_leave_early(caller: FrameType) -> bool:
    """Return whether the loop at ``caller`` might exit before its last step.

    The result is False only if the source shows a ``for`` statement that clearly runs all steps.
    """
    lines = linecache.getlines(caller.f_code.co_filename, caller.f_globals)
    try:
        tree = ast.parse("".join(lines))
    except (SyntaxError, ValueError, SystemError, RecursionError):
        return True
    enclosing = [node for node in ast.walk(tree) if _contains(node, caller.f_lineno)]
    if any(map(_catches, enclosing)):
        return True
    for loop in enclosing:
        if isinstance(loop, ast.For) and _contains(loop.iter, caller.f_lineno):
            body = (node for statement in loop.body for node in ast.walk(statement))
            return not _takes_all_steps(loop.iter) or any(map(_is_way_out, body))
    return True


def _contains(node: ast.AST, line: int) -> bool:
    return isinstance(node, ast.stmt | ast.expr) and node.lineno <= line <= (node.end_lineno or 0)


def _called(node: ast.AST) -> str:
    """Return the last component of the name that ``node`` calls, or an empty string if it is not a call."""
    return ast.unparse(node.func).rpartition(".")[2] if isinstance(node, ast.Call) else ""


def _catches(node: ast.AST) -> bool:
    if isinstance(node, ast.With):
        return any(_called(item.context_expr) == "suppress" for item in node.items)
    return isinstance(node, ast.Try | ast.TryStar) and bool(node.handlers)


def _takes_all_steps(head: ast.expr) -> bool:
    while isinstance(head, ast.Call) and head.args and _called(head) in ("enumerate", "tqdm"):
        head = head.args[0]
    return _called(head) == "steps"


def _is_way_out(node: ast.AST) -> bool:
    jumps = ast.Break | ast.Return | ast.Raise | ast.Yield | ast.YieldFrom
    return isinstance(node, jumps) or _called(node) in ("exit", "quit")
