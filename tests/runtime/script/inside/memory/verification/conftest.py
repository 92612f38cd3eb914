from tests.launcher.conftest import launch  # noqa: F401
from tests.runtime.script.inside.memory.test_snapshots import job  # noqa: F401
