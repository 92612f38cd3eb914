"""Reads from a script's source whether its loop over ``run.steps`` may be left before its last step."""

from __future__ import annotations

import ast
import linecache
from types import FrameType


def may_leave_early(caller: FrameType) -> bool:
    """Return False only if ``caller`` is at the head of a ``for`` statement whose body plainly has no way out."""
    lines = linecache.getlines(caller.f_code.co_filename, caller.f_globals)
    try:
        tree = ast.parse("".join(lines))
    except (SyntaxError, ValueError, SystemError, RecursionError):
        return True
    for loop in ast.walk(tree):
        if isinstance(loop, ast.For) and loop.lineno <= caller.f_lineno < loop.body[0].lineno:
            return any(_is_way_out(node) for line in loop.body for node in ast.walk(line))
    return True


def _is_way_out(node: ast.AST) -> bool:
    if isinstance(node, ast.Call):
        return ast.unparse(node.func) in ("exit", "quit", "sys.exit")
    return isinstance(node, ast.Break | ast.Return | ast.Raise | ast.Yield | ast.YieldFrom)
