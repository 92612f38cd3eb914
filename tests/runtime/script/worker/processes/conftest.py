import pytest

from tests.runtime.script.worker.processes.scenes import Scene


@pytest.fixture
def scene(tmp_path):
    scene = Scene(tmp_path)
    yield scene
    scene.close()
