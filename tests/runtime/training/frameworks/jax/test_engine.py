from __future__ import annotations

from pathlib import Path

import pytest

from tests.runtime.training.frameworks.extras import TIMEOUT_S
from tests.runtime.training.frameworks.preloaded import run_forked
from tests.warm.client import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2 * TIMEOUT_S)]


@pytest.mark.usefixtures("quick_compiler")
def test_the_cases_that_import_jax(warm_address: str) -> None:
    cases = Path(__file__).with_name("engine_cases.py")
    run_forked(warm_address, ROOT, f"{__package__}.imported", cases)
