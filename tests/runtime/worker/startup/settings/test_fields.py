"""No field of a specification is without a test of its effect."""

from __future__ import annotations

import re

from distroml.spec import JobSpec
from distroml.spec.fields import declarations
from tests.runtime.worker.startup.settings.fields import CHANGES, ELSEWHERE
from tests.warm.client import ROOT


def test_each_field_has_one_row() -> None:
    paths = {field.path for field in declarations(JobSpec)}
    sections = {path.rpartition(".")[0] for path in paths} - CHANGES.keys()
    rows = [*CHANGES, *" ".join(ELSEWHERE.values()).split()]
    assert set(rows) == paths - sections, "give a new field a row in fields.py"
    assert len(rows) == len(set(rows))


def test_the_tests_that_rows_refer_to_name_their_fields() -> None:
    unnamed = [
        (file, path)
        for file, paths in ELSEWHERE.items()
        for path in paths.split()
        if not re.search(rf"\b{path.rpartition('.')[2]}\b", (ROOT / "tests" / file).read_text())
    ]
    assert not unnamed
