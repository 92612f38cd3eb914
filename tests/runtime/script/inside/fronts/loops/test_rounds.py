"""A snapshot belongs to one round of the loops around ``distroml.steps``."""

import sys

import pytest

from distroml.runtime.script.inside.fronts.loops.rounds import Entry, Signs, why_another
from distroml.runtime.script.inside.state.variables.frames import is_in_loop

FLAT = Entry(range(10), (("train.py", "main", 5),), [], None)
ELSEWHERE = (("train.py", "main", 9),)
NESTED = FLAT._replace(signs=Signs(b"weights", b"counters"))
OTHER_WEIGHTS = NESTED._replace(signs=Signs(b"other", b"counters"))
OTHER_COUNTERS = NESTED._replace(signs=Signs(b"weights", b"other"))
ALL_OTHER = NESTED._replace(signs=Signs(b"other", b"other"))


@pytest.mark.parametrize(
    ("saved", "now", "step", "belongs"),
    [
        (FLAT, FLAT, 10, True),
        (FLAT, FLAT._replace(numbers=range(4, 14)), 6, True),
        (FLAT, FLAT._replace(lines=ELSEWHERE), 10, False),
        (FLAT, FLAT._replace(numbers=range(4, 10), lines=ELSEWHERE), 6, True),
        (NESTED, NESTED, 10, True),
        (NESTED._replace(rounds=[("0",)]), NESTED._replace(rounds=[("1",)]), 6, False),
        (NESTED, NESTED._replace(numbers=range(10, 20)), 10, False),
        (NESTED, ALL_OTHER._replace(numbers=range(4, 10)), 6, True),
        (NESTED, ALL_OTHER, 6, False),
        (NESTED, OTHER_WEIGHTS, 6, True),
        (NESTED, OTHER_WEIGHTS, 10, False),
        (NESTED, OTHER_COUNTERS, 6, True),
        (NESTED, OTHER_COUNTERS, 10, False),
    ],
)
def test_whether_a_snapshot_belongs_to_a_loop(saved, now, step, belongs):
    assert (why_another(saved, now, step) is None) is belongs


def test_a_while_loop_counts_as_a_loop_but_an_exception_handler_does_not():
    def ask():
        return is_in_loop(sys._getframe(1).f_code, sys._getframe(1).f_lasti)

    try:
        found = [ask()]
    except OSError:
        found = []
    found.append(ask())
    while len(found) < 3:
        found.append(ask())
    assert [*found, ask()] == [False, False, True, False]
