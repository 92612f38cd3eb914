"""The first snapshots follow each other at once, unless each costs far more than a step."""

import pytest

from distroml.runtime.script.inside.restore.rollback import pace


@pytest.mark.parametrize(
    ("every", "step_s", "used_s", "expected"),
    [
        (None, 0.001, 0.1, 1),  # cheap
        (None, 3.0, 3.0, 1),  # a large model, whose steps are worth as much
        (None, 0.01, 3.0, 10_000),
        (5, 0.01, 3.0, None),
    ],
)
def test_the_interval_after_a_first_snapshot(monkeypatch, every, step_s, used_s, expected):
    monkeypatch.setattr(pace.time, "monotonic", lambda: 0.0)
    assert pace.Pace(every).first_proposal(1, step_s, used_s) == expected
