from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.runtime.script.inside.injected.standby.sandbox.scripts import Run
from tests.suite.scratch import scratch_directory


@pytest.fixture
def run() -> Iterator[Run]:
    # The workers of a data loader put their sockets into the run's temporary directory.
    with scratch_directory() as directory:
        yield Run(Path(directory, "run"))
