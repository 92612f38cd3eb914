from __future__ import annotations

from pathlib import Path

import pytest

from tests.runtime.training.frameworks.extras import TIMEOUT_S, run_python

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2 * TIMEOUT_S)]


@pytest.mark.usefixtures("quick_compiler")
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
