from __future__ import annotations

from pathlib import Path

import pytest

from tests.runtime.training.frameworks.extras import run_python

pytestmark = pytest.mark.slow


def test_the_cases_that_import_jax() -> None:
    run_python(
        "-m",
        "pytest",
        "-q",
        "--noconftest",
        "-p",
        "no:cacheprovider",
        Path(__file__).with_name("engine_cases.py"),
    )
