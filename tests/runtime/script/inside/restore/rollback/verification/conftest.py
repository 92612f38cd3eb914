from tests.launcher.conftest import launch  # noqa: F401
from tests.runtime.script.inside.restore.rollback.test_snapshots import job  # noqa: F401
