import pytest

from tests.hollow.runs import ONE_HOST, UNDISTURBED, Run
from tests.launcher.conftest import launch, port  # noqa: F401


@pytest.fixture
def start(launch, port, tmp_path):  # noqa: F811
    """Start a `Run`. ``line`` has the launcher's other options, and the script's name and arguments."""

    def start(line, script, hosts=ONE_HOST, fault=UNDISTURBED, **options):
        return Run(launch, port, tmp_path, line, script, hosts, fault, **options)

    return start
