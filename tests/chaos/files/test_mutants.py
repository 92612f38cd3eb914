"""The mutants of chaos for files. Whole runs of seeds are in ``tests/chaos/test_runs.py``."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from chaos.files import mutants
from chaos.files.checkers import CHECKERS, COUNTS
from chaos.files.mutants import MUTANTS, Mutant
from chaos.under_test import edits

each_mutant = pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)


@each_mutant
def test_mutants_fit_the_product_as_it_is(mutant: Mutant) -> None:
    edits.check([mutant.edit])


def test_each_checker_has_a_mutant() -> None:
    assert {mutant.caught_by for mutant in MUTANTS} == CHECKERS.keys() - {COUNTS}


@each_mutant
@pytest.mark.slow
@pytest.mark.frameworks
@pytest.mark.namespaces
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root, for mounts")
@pytest.mark.timeout(600)
def test_mutants_are_caught(mutant: Mutant, tmp_path: Path) -> None:
    verdict = mutants.play(mutant, tmp_path)
    assert verdict.caught, verdict.why
