"""Keras's models against ``model.fit``, their export, and what is refused. The cases are in ``keras_checks.py``."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.runtime.training.frameworks.extras import TIMEOUT_S

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2 * TIMEOUT_S)]
CHECKS = Path(__file__).with_name("keras_checks.py")


@pytest.fixture(scope="module")
def failures(
    run_with_keras: Callable[..., str], tmp_path_factory: pytest.TempPathFactory
) -> dict[str, str]:
    report = tmp_path_factory.mktemp("keras") / "report.json"
    run_with_keras(CHECKS.stem, report)
    return json.loads(report.read_text())


@pytest.mark.parametrize("name", re.findall(r"^def check_(\w+)", CHECKS.read_text(), re.MULTILINE))
def test_keras(failures: dict[str, str], name: str) -> None:
    if failure := failures[f"check_{name}"]:
        pytest.fail(failure, pytrace=False)
