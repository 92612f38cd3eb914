from pathlib import Path

import pytest

from tests.runtime.script.inside.injected.standby.sandbox.scripts import Run


@pytest.fixture
def run(tmp_path: Path) -> Run:
    return Run(tmp_path / "run")
