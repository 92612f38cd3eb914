"""Ranges of steps behave as the sets that they stand for."""

from hypothesis import given
from hypothesis import strategies as st

from distroml.common import step_ranges as ranges

STEPS = st.integers(1, 30)
GIVEN = st.lists(STEPS | st.tuples(STEPS, st.integers(0, 6)).map(lambda one: (one[0], sum(one))))


def as_set(some):
    pairs = [(one, one) if isinstance(one, int) else one for one in some]
    return {step for first, last in pairs for step in range(first, last + 1)}


@given(GIVEN, GIVEN, STEPS)
def test_step_ranges_behave_like_sets(some, others, step):
    ours, theirs, steps = ranges.merged(some), ranges.merged(others), as_set(some)
    assert as_set(ours) == steps
    assert ranges.count(ours) == len(steps)
    assert ranges.merged(some, others) == ranges.merged(steps | as_set(others))
    assert ranges.without(ours, theirs) == ranges.merged(steps - as_set(others))
    assert ranges.until(ours, step) == ranges.merged(one for one in steps if one <= step)
    assert ranges.after(ours, step) == ranges.merged(one for one in steps if one > step)
    assert (ranges.range_of(ours, step) is not None) == (step in steps)


def test_step_ranges_are_formatted_compactly():
    assert ranges.steps_text(((7, 7),)) == "step 7"
    assert ranges.steps_text(((7, 7), (20, 24))) == "steps 7, 20 to 24"
    assert ranges.steps_text(ranges.merged(range(1, 200, 2))).endswith("13, 15 and 92 more")
