from tests.launcher.conftest import launch, port  # noqa: F401
