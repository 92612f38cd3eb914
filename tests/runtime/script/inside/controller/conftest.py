from tests.launcher.conftest import launch  # noqa: F401
