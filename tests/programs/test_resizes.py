"""Programs go from four ranks to three, two and four again. Each keeps its samples, or the terminal says what differs."""

from __future__ import annotations

import numpy as np
import pytest

from tests.launcher.conftest import launch  # noqa: F401
from tests.programs.catalog import RESIZED
from tests.programs.claims import untruths
from tests.programs.resizes import Journey
from tests.scripts.runs import PATIENCE_S

pytestmark = [pytest.mark.frameworks, pytest.mark.slow, pytest.mark.timeout(6 * PATIENCE_S)]

ROUNDING = 1e-5
"""A hundredth of one update by Adam at the programs' rate."""


@pytest.mark.parametrize("way", ["by_lost_hosts", "by_new_commands"])
@pytest.mark.parametrize("name", RESIZED)
def test_the_terminal_is_right_about_the_samples_on_other_ranks(name, way, folder, launch):  # noqa: F811
    program, options, keeps_weights, rows_per_sample = RESIZED[name]
    unbroken = Journey(program, options, folder / "unbroken", launch).unbroken()
    outcome = getattr(Journey(program, options, folder / "resized", launch), way)()

    assert not [*untruths(outcome, unbroken.starts[0].steps, rows_per_sample)], outcome.story
    if keeps_weights:
        assert outcome.story.count("each step has the same") == len(outcome.starts) - 1
        assert np.abs(outcome.weights - unbroken.weights).max() < ROUNDING
