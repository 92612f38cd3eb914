"""The mutants of chaos for changes. Whole chains of seeds are in ``tests/chaos/test_runs.py``."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.changes.checkers import CHECKERS
from chaos.changes.mutants import MUTANTS, Mutant, play
from chaos.records import COUNTS
from chaos.under_test import edits


def test_each_checker_has_a_mutant_that_fits_the_product() -> None:
    for mutant in MUTANTS:
        edits.check([mutant.edit])
    assert {mutant.caught_by for mutant in MUTANTS} == CHECKERS.keys() - {COUNTS}


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_mutants_are_caught(mutant: Mutant, tmp_path: Path) -> None:
    verdict = play(mutant, tmp_path)
    assert verdict.caught, verdict.why
