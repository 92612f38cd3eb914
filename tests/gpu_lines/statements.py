"""Decides from a module's source which of its statements only run with a GPU, and marks them."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

GPU_MODULES = re.compile(r"runtime/(script|training|worker)/.*(nccl|gpu|device_|pinn)[^/]*$")
"""The modules whose functions all need a GPU."""
_GPU_CALL = re.compile(
    r"torch\.(accelerator\.(?!is_available|current_accelerator)|Event\(|Stream\(|get_device_module)"
    r"|\b(record_event|wait_event|wait_stream|record_stream|DeviceGroup)\(|pin_memory=True"
)
_DEVICE = r"(CPU|'cpu')"
_HOLDS_ON_GPU = re.compile(rf"not [\w.\[\]]+\.is_cpu|[\w.]+ != {_DEVICE}|accelerator_in_use\(\)")
_HOLDS_ON_CPU = re.compile(rf"[\w.\[\]]+\.is_cpu|[\w.]+ == {_DEVICE}|not accelerator_in_use\(\)")
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
_LEAVES = (ast.Return, ast.Raise, ast.Continue)
_MAPPING = "__hits__ = __import__('mmap').mmap((__file_of_hits__ := open({!r}, 'r+b')).fileno(), 0); __file_of_hits__.close()"


def gpu_statements(module: ast.Module, name: str) -> list[tuple[list[ast.stmt], ast.stmt]]:
    """Return the statements in the functions of a module that need a GPU, each with the block that contains it.

    These are all statements of the `GPU_MODULES`, those that call torch's interface for accelerators, and those behind
    a condition on the type of a device. A function that is only called from such statements is not found.
    """
    return list(_within(module.body, in_function=False, needs_gpu=bool(GPU_MODULES.search(name))))


def _within(
    block: list[ast.stmt], *, in_function: bool, needs_gpu: bool
) -> Iterator[tuple[list[ast.stmt], ast.stmt]]:
    for statement in block:
        is_text = isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)
        blocks = _blocks_of(statement)
        calls_gpu = not blocks and _GPU_CALL.search(ast.unparse(statement))
        if in_function and not is_text and (needs_gpu or calls_gpu):
            yield block, statement
        on_gpu, on_cpu = _condition_of(statement)
        for inner in blocks:
            is_behind = on_gpu if inner is getattr(statement, "body", None) else on_cpu
            yield from _within(
                inner,
                in_function=in_function or isinstance(statement, _FUNCTIONS),
                needs_gpu=needs_gpu or is_behind,
            )
        needs_gpu = needs_gpu or (on_cpu and isinstance(statement.body[-1], _LEAVES))


def _blocks_of(statement: ast.stmt) -> list[list[ast.stmt]]:
    parts = [statement, *getattr(statement, "handlers", ()), *getattr(statement, "cases", ())]
    blocks = (getattr(part, name, []) for part in parts for name in ("body", "orelse", "finalbody"))
    return [block for block in blocks if block]


def _condition_of(statement: ast.stmt) -> tuple[bool, bool]:
    """Return whether a statement's condition holds only with a GPU, and whether it always holds without one."""
    if not isinstance(statement, ast.If):
        return False, False

    def terms(operator: type[ast.boolop]) -> list[str]:
        test = statement.test
        is_joined = isinstance(test, ast.BoolOp) and isinstance(test.op, operator)
        return [ast.unparse(term) for term in (test.values if is_joined else [test])]

    on_gpu = any(map(_HOLDS_ON_GPU.fullmatch, terms(ast.And)))
    return on_gpu, any(map(_HOLDS_ON_CPU.fullmatch, terms(ast.Or)))


def marked(source: str, name: str, hits: Path) -> str:
    """Return a module's source, in which each GPU statement first sets the byte of its line in the file ``hits``."""
    module = ast.parse(source)
    for block, statement in gpu_statements(module, name):
        block.insert(block.index(statement), ast.parse(f"__hits__[{statement.lineno}] = 1").body[0])
    future = [
        at for at, node in enumerate(module.body) if getattr(node, "module", "") == "__future__"
    ]
    at = max(future, default=0) + 1
    module.body[at:at] = ast.parse(_MAPPING.format(str(hits))).body
    return ast.unparse(module)
