"""The kernel's counters and log of kills for memory, in recorded forms."""

import pytest

from distroml.common.host.memory.oom_kills import LoggedKill, OomKills
from distroml.model.jobs.evidence.ends import Proof
from distroml.runtime.control.memory_notes import past_kill

SIZES = "total-vm:9kB, anon-rss:2048kB, file-rss:1kB, shmem-rss:0kB, UID:0"
LOG = (
    "6,1,10,-;memory: usage 8192kB, limit 8192kB, failcnt 7\n"
    f"3,2,11,-;Memory cgroup out of memory: Killed process 41 (python) {SIZES}\n"
    f"3,3,12,-;Out of memory: Killed process 42 (java) {SIZES}\n"
)


def host(root, files, namespace="pid:[4026531836]"):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    (root / "proc/self/ns").mkdir(parents=True)
    (root / "proc/self/ns/pid").symlink_to(namespace)
    return OomKills(root)


def test_version_2_counts_in_the_nearest_group_and_finds_the_limit_above_it(tmp_path):
    kills = host(
        tmp_path,
        {
            "proc/self/mountinfo": "1 0 0:1 / /cg rw - cgroup2 cgroup2 rw",
            "proc/self/cgroup": "0::/job/step/task",
            "proc/vmstat": "pgfault 9\noom_kill 5\n",
            "cg/job/step/memory.events": "oom 0\noom_kill 2\noom_group_kill 0",
            "cg/job/step/memory.max": "4096",
            "cg/job/memory.events": "oom 1\noom_kill 3",
            "cg/job/memory.max": "8192",
        },
    )
    assert (kills.counts(), kills.reached_limit_bytes()) == ((2, 5), 8192)


def test_version_1_is_not_at_its_limit_if_the_host_ran_out(tmp_path):
    kills = host(
        tmp_path,
        {
            "proc/self/mountinfo": "1 0 0:1 / /cg rw - cgroup cgroup rw,memory",
            "proc/self/cgroup": "4:memory:/job",
            "cg/job/memory.oom_control": "oom_kill_disable 0\nunder_oom 0\noom_kill 1",
            "cg/job/memory.limit_in_bytes": "8192",
            "cg/job/memory.max_usage_in_bytes": "4096",
        },
    )
    assert (kills.counts(), kills.reached_limit_bytes()) == ((1, None), 0)


def test_the_log_gives_each_victim_with_the_limit_that_was_reached(tmp_path):
    kills = host(tmp_path, {"dev/kmsg": LOG})
    assert kills.open_log(from_now=False)
    assert kills.read_log() == 2
    kills.close()
    assert kills.logged == {41: LoggedKill(2 * 2**20, 8 * 2**20), 42: LoggedKill(2 * 2**20, 0)}


@pytest.mark.parametrize(
    ("pid", "vmstat", "namespace", "proof"),
    [
        (41, "oom_kill 2", "pid:[4026531836]", Proof.LOG),
        (43, "oom_kill 2", "pid:[4026531836]", Proof.INNOCENT),
        (41, "oom_kill 2", "pid:[4026532999]", Proof.UNSURE),
        (41, "oom_kill 0", "pid:[4026532999]", Proof.INNOCENT),
        (41, "", "pid:[4026532999]", Proof.UNKNOWN),
    ],
)
def test_a_past_kill_is_proved_only_by_a_log_with_the_same_pids(
    tmp_path, pid, vmstat, namespace, proof
):
    kills = host(tmp_path, {"dev/kmsg": LOG, "proc/vmstat": vmstat}, namespace)
    assert past_kill(pid, kills).proof is proof
