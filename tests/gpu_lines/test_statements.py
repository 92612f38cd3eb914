"""The statements that need a GPU are found, and their marks show which have run."""

import ast
from types import SimpleNamespace

from tests.gpu_lines.statements import gpu_statements, marked

SOURCE = '''"""A module."""
from __future__ import annotations
def size(tensor):
    """Its docstring."""
    if tensor.is_cpu or tensor.is_empty:
        return 0
    if tensor.is_large:
        return 2
    return 1
def wait(tensor):
    if not tensor.is_cpu and tensor.is_large:
        tensor.wait()
    else:
        tensor.touch()
    torch.accelerator.synchronize()
'''


def test_marks_show_which_statements_for_gpus_have_run(tmp_path):
    found = gpu_statements(ast.parse(SOURCE), "distroml/plain.py")
    assert [statement.lineno for _, statement in found] == [7, 8, 9, 12, 15]
    (hits := tmp_path / "hits").write_bytes(bytes(20))
    exec(marked(SOURCE, "distroml/plain.py", hits), module := {})
    assert module["size"](SimpleNamespace(is_cpu=False, is_empty=False, is_large=False)) == 1
    assert module["size"].__doc__ == "Its docstring."
    assert [line for line, hit in enumerate(hits.read_bytes()) if hit] == [7, 9]
