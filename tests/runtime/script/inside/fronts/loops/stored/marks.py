"""Makes stored marks without a drill."""

import ast

from distroml.runtime.script.inside.fronts.loops.stored import rewriting


def marks_in(source, **where):
    """Return a mark for each statement whose line ends with ``# epochs`` or ``# batches``."""
    tree, lines = ast.parse(source), source.splitlines()
    return [
        rewriting.describe(tree, node, mark, **{"file": "", "module": ""} | where)
        for node in ast.walk(tree)
        if isinstance(node, rewriting.Statement)
        for mark in ("epochs", "batches")
        if lines[node.lineno - 1].endswith(f"# {mark}")
    ]
