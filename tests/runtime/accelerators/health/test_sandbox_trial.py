"""An isolating node finds out whether NCCL could start in a sandbox that has only some of the host's GPUs."""

import os
import shutil
import stat
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from distroml.node.features.isolation import warn_if_sandboxes_break_nccl
from distroml.runtime.accelerators.discovery import GpuDiscovery
from distroml.runtime.workspace.isolation.gpu_files import GpuFiles
from distroml.runtime.workspace.isolation.sandboxes import Sandboxes
from distroml.runtime.workspace.isolation.settings import IsolationSettings, parse_users
from tests.runtime.workspace.isolation.privileges import VISION_UID, needs_root
from tests.standin import Host

pytestmark = [pytest.mark.namespaces, needs_root]


@pytest.fixture
def root() -> Iterator[Path]:
    """A directory that the sandbox's user can read."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as name:
        Path(name).chmod(0o755)
        yield Path(name)


@pytest.mark.parametrize(
    ("driver", "said"),
    [
        ({}, ""),
        ({"COUNTS_ALL": "1"}, "NCCL will not start in isolated jobs"),
        ({"NO_DRIVER": "1"}, "could not be checked: NVML does not start"),
    ],
    ids=["hides forbidden GPUs", "counts them", "is not loaded"],
)
async def test_the_node_warns_only_of_what_nvml_does_in_a_sandbox(
    driver: dict[str, str],
    said: str,
    root: Path,
    nvml: dict[str, str],
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    host = Host(tmp_path / "host", 2)
    (root / "dev").mkdir()
    (root / "dev").chmod(0o755)
    for minor, uuid in enumerate(host.uuids):
        os.mknod(root / f"dev/nvidia{minor}", stat.S_IFCHR, os.stat(os.devnull).st_rdev)
        (root / f"dev/nvidia{minor}").chmod(0o666)
        (known := root / f"proc/driver/nvidia/gpus/{minor}").mkdir(parents=True)
        (known / "information").write_text(f"GPU UUID: {uuid}\nDevice Minor: {minor}\n")
    shutil.copy(Path(nvml["LD_LIBRARY_PATH"], "libnvidia-ml.so.1"), root)
    (root / "libnvidia-ml.so.1").chmod(0o755)
    settings = IsolationSettings(
        users=parse_users(f"vision={VISION_UID}"), variables=("DEV", *driver)
    )
    sandboxes = Sandboxes(settings, node="a", data_dir=tmp_path, store_dir=tmp_path)
    sandboxes.gpu_files = GpuFiles(root / "copies", root)
    environ = {**os.environ, **driver, "LD_LIBRARY_PATH": str(root), "DEV": str(root / "dev")}
    discovery = GpuDiscovery({"PATH": host.path})
    await discovery.refresh()
    caplog.clear()

    await warn_if_sandboxes_break_nccl(sandboxes, discovery, environ)
    assert said in caplog.text
    assert bool(caplog.text) == bool(said)
    assert not list((root / "copies").iterdir())

    error = "nvmlDeviceGetHandleByIndex(1) failed: Insufficient Permissions"
    sandboxes.gpu_files.allow("part", set(host.uuids[:1]))
    sandboxes.gpu_files.allow("whole", set(host.uuids))
    assert ("ask for all of its GPUs" in sandboxes.explain("part", error)) == (
        "COUNTS_ALL" in driver
    )
    assert sandboxes.explain("whole", error) == error
    assert sandboxes.explain("part", "a rank is gone") == "a rank is gone"
