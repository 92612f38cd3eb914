"""What a node may use is what affinity and the control groups leave it, wherever the limit was set."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from distroml.common.host import capacity as module
from distroml.common.host.capacity import MAX_SLOTS, capacity
from distroml.common.host.usage import Usage, busy_cpu_s
from distroml.node.config.checked import load
from tests.common.host import recorded
from tests.common.host.recorded import GIB, lay


@pytest.fixture(autouse=True)
def eight_processors(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(8)), raising=False)


@pytest.mark.parametrize(
    ("tree", "cpus", "slots", "memory_gib"),
    [
        pytest.param(recorded.BARE, 8, 8, 64, id="no-limits"),
        pytest.param(recorded.DOCKER_V2, 2.5, 2, 4, id="docker-v2"),
        pytest.param(recorded.SYSTEMD_V2, 3, 3, 8, id="each-limit-of-another-group"),
        pytest.param(recorded.DOCKER_V1, 3, 3, 4, id="docker-v1"),
        pytest.param(recorded.POD_V1, 2, 2, 2, id="limits-of-a-pod-v1"),
        pytest.param(recorded.SEEN_FROM_OUTSIDE, 2.5, 2, 4, id="path-of-another-namespace"),
        pytest.param(recorded.ODD_PLACE, 1, 1, 64, id="mounted-elsewhere"),
        pytest.param({}, 8, 8, 0, id="no-proc"),
    ],
)
def test_the_smallest_limit_counts(
    tmp_path: Path, tree: dict[str, str], cpus: float, slots: int, memory_gib: int
) -> None:
    found = capacity(lay(tree, tmp_path))
    assert (found.cpus, found.slots, found.memory_bytes) == (cpus, slots, memory_gib * GIB)


def test_affinity_counts_and_part_of_a_processor_is_one_slot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    root = lay(recorded.DOCKER_V2, tmp_path)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {3})
    assert (capacity(root).cpus, capacity(root).slots) == (1, 1)
    lay({"sys/fs/cgroup/cpu.max": "20000 100000"}, tmp_path)
    assert (capacity(root).cpus, capacity(root).slots) == (0.2, 1)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(4000)))
    assert capacity(tmp_path / "none").slots == MAX_SLOTS


def test_a_node_offers_as_many_slots_unless_it_is_told(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "groups_of", lambda *_: module.Groups(0))
    assert load((), {}).slots == 8
    assert load(("--slots", "64"), {}).slots == 64


@pytest.mark.parametrize(
    ("tree", "counter", "later"),
    [
        (recorded.DOCKER_V2, "sys/fs/cgroup/cpu.stat", "usage_usec 10000000"),
        (recorded.SYSTEMD_V2, "sys/fs/cgroup/train.slice/cpu.stat", "usage_usec 11000000"),
        (recorded.DOCKER_V1, "sys/fs/cgroup/cpu,cpuacct/cpuacct.usage", "11000000000"),
        (recorded.POD_V1, "sys/fs/cgroup/cpuacct/kube/pod/cpuacct.usage", "9000000000"),
    ],
)
def test_use_is_a_share_of_the_quota(
    tmp_path: Path, tree: dict[str, str], counter: str, later: str
) -> None:
    clock = iter([0.0, 0.5, 4.0])
    usage = Usage(capacity(lay(tree, tmp_path)), root=tmp_path, monotonic=lambda: next(clock))
    lay({counter: later}, tmp_path)
    assert usage.now().cpu_percent == 0, "it is too early"
    assert usage.now().cpu_percent == 50


def test_without_a_quota_it_is_the_work_of_the_processors_that_may_be_used() -> None:
    stat = "cpu  9 9 9 9\ncpu0 100 100 100 5000 900 50 50 777 0 0\ncpu1 500 0 0 0 0 0 0 0 0 0\nintr 1 2\n"
    assert busy_cpu_s(stat, frozenset({0})) == 400 / os.sysconf("SC_CLK_TCK")


@pytest.mark.parametrize(
    ("tree", "gib"), [(recorded.BARE, 16), (recorded.DOCKER_V2, 2), (recorded.DOCKER_V1, 2)]
)
def test_cached_files_take_no_memory(tmp_path: Path, tree: dict[str, str], gib: int) -> None:
    root = lay(tree, tmp_path)
    assert Usage(capacity(root), root=root).now().memory_bytes == gib * GIB


@pytest.mark.parametrize(
    ("tree", "file", "stat"),
    [
        (
            recorded.DOCKER_V2,
            "memory.stat",
            "file 2600\nshmem 1000\nactive_file 1400\ninactive_file 200\n"
            "file_dirty 200\nfile_writeback 100\nslab_reclaimable 100",
        ),
        (
            recorded.DOCKER_V1,
            "memory/memory.stat",
            "active_file 1\ntotal_cache 2700\ntotal_shmem 1000\ntotal_active_file 1500\n"
            "total_inactive_file 200\ntotal_dirty 200\ntotal_writeback 100",
        ),
    ],
    ids=["version 2", "version 1"],
)
def test_active_files_take_no_memory_but_shared_and_unwritten_ones_do(
    tmp_path: Path, tree: dict[str, str], file: str, stat: str
) -> None:
    root = lay(tree | {f"sys/fs/cgroup/{file}": stat}, tmp_path)
    assert Usage(capacity(root), root=root).now().memory_bytes == 3 * GIB - 1400
