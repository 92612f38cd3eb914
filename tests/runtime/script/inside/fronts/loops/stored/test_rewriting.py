"""Marked code means what it meant, and a mark applies only to the code that it was made for."""

import ast
import traceback

import pytest

from distroml.runtime.script.inside.fronts.loops.stored import process, rewriting
from tests.runtime.script.inside.fronts.loops.stored.marks import marks_in

TRAINER = '''
RATE = 0.1

class Trainer:
    def fit(self, items):
        """Train."""
        for epoch in range(2):  # epochs
            for item in items:  # batches
                seen.append(1 / item)

    def test(self): ...
'''


def run(source, marks):
    names = {"seen": []}
    exec(compile(rewriting.apply(ast.parse(source), marks), "code.py", "exec"), names)
    return names


@pytest.fixture
def calls(monkeypatch):
    made = []
    for name in ("loop", "iterator"):
        monkeypatch.setattr(process, name, lambda mark, value: made.append(mark) or value)
    return made


@pytest.mark.parametrize(
    "source",
    [
        "for a, b in (1, 2), (3, 4):  # batches\n seen.append(a + b)\nelse: seen.append(0)",
        "n = 0\nwhile n < 3:  # batches\n n += 1\n if n == 2: continue\n seen.append(n)\nelse: seen.append('else')",
        "while True:  # batches\n seen.append(1)\n break\nelse: seen.append('else')",
        "items = iter([1, 2])\nwhile item := next(items, 0):  # batches\n seen.append(item)",
        "def f(n=2):\n while n:  # batches\n  n -= 1\n  yield sorted(locals())\nseen += f()",
        "items: object = iter('ab')  # batches\nseen += items",
    ],
    ids=["for", "while", "break", "assignment", "generator", "iterator"],
)
def test_marked_code_does_the_same_and_has_no_new_variable(calls, source):
    plain, marked = run(source, []), run(source, marks_in(source, file="code.py"))
    assert (marked["seen"], marked.keys(), calls) == (plain["seen"], plain.keys(), ["batches"])


def test_a_traceback_keeps_its_lines_and_columns(calls):
    def places(marks):
        with pytest.raises(ZeroDivisionError) as raised:
            run(TRAINER, marks)["Trainer"]().fit([0])
        last = traceback.extract_tb(raised.tb)[-1]
        return last.name, last.lineno, last.colno, last.end_colno

    assert places(marks_in(TRAINER, module="code")) == places([])
    assert calls == ["epochs", "batches"]


@pytest.mark.parametrize(
    ("old", "new", "is_same"),
    [
        ("RATE = 0.1", "import os\n\n\nRATE = 0.2", True),
        ('"""Train."""', '"""Train well."""\n        # A comment.', True),
        ("range(2)", "range(\n 2,\n)", True),
        ("def test(self): ...", "def test(self): return 1", True),
        ("range(2)", "range(3)", False),
        ("1 / item", "1.0 / item", False),
        ("def fit", "def train", False),
        ("class Trainer", "class Coach", False),
    ],
)
def test_marks_bind_to_their_function(old, new, is_same):
    marks, tree = marks_in(TRAINER, module="code"), ast.parse(TRAINER.replace(old, new))
    before = ast.dump(tree)
    try:
        rewriting.apply(tree, marks)
    except rewriting.Changed:
        assert (is_same, ast.dump(tree)) == (False, before)
    else:
        assert is_same
        assert ast.dump(tree).count("__import__") == 2


def test_a_loop_at_the_top_level_binds_to_its_own_statement(calls):
    source = "RATE = 1\nfor step in range(2):  # batches\n seen.append(RATE)"
    marks = marks_in(source, file="code.py")
    assert run(source.replace("RATE = 1", "RATE = 2"), marks)["seen"] == [2, 2]
    with pytest.raises(rewriting.Changed):
        run(source.replace("range(2)", "range(3)"), marks)
