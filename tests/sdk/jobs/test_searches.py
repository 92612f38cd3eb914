"""Grids, and studies that behave as Optuna's do."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from distroml.errors import InvalidSpec
from distroml.sdk.jobs.searches import direction, proposals


class StudyOfOneTrial:
    directions = (SimpleNamespace(name="MAXIMIZE"),)

    def ask(self, distributions: dict[str, Any]) -> Any:
        params = {name: one.high for name, one in distributions.items()}
        return SimpleNamespace(params=params, suggest_categorical=lambda _, choices: choices[-1])

    def tell(self, trial: Any, value: float) -> None:
        raise RuntimeError(
            "`Study.stop` is supposed to be invoked inside an objective function or a callback."
        )


def test_a_grid_has_every_combination() -> None:
    found = [
        tuple(one.params.values()) for one in proposals({"a": range(2), "b": ["x", "y"]}, None)
    ]
    assert found == [(0, "x"), (0, "y"), (1, "x"), (1, "y")]


def test_a_study_draws_from_lists_and_distributions_until_it_stops() -> None:
    asked = proposals({"a": [1, 2], "b": SimpleNamespace(high=0.5)}, StudyOfOneTrial())
    first = next(asked)
    assert first.params == {"a": 2, "b": 0.5}
    first.tell(1.0)
    assert next(asked, None) is None


def test_the_study_says_what_is_best() -> None:
    assert direction(StudyOfOneTrial(), None) == "max"
    with pytest.raises(InvalidSpec, match="the study optimizes for the max"):
        direction(StudyOfOneTrial(), "min")


@pytest.mark.parametrize("space", [{}, {"a": []}, {"a": 0.1}, {"a": "adam"}, [1], lambda trial: {}])
def test_a_space_without_values_is_refused(space: Any) -> None:
    with pytest.raises(InvalidSpec, match="values to try"):
        proposals(space, None)
