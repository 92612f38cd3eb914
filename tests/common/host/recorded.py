"""Trees of files as kernels show them to a process: ``/proc`` and control groups of several kinds of hosts."""

from __future__ import annotations

from pathlib import Path

GIB = 1024**3
NONE_V1 = "9223372036854771712"
"""Version 1 has no word for "no limit"."""
MACHINE = {
    "proc/meminfo": "MemTotal:       67108864 kB\nMemFree:        1048576 kB\nMemAvailable:   50331648 kB\nHugePages_Total:       0\n",
}
_V2 = "35 24 0:30 {shown} /sys/fs/cgroup rw,nosuid - cgroup2 cgroup rw,nsdelegate\n"


def v1_mount(controllers: str, shown: str) -> str:
    """A line of mountinfo."""
    return f"40 32 0:33 {shown} /sys/fs/cgroup/{controllers} ro,nosuid master:11 - cgroup cgroup rw,{controllers}\n"


BARE = MACHINE | {
    "proc/self/cgroup": "0::/user.slice/user-1000.slice/session-3.scope\n",
    "proc/self/mountinfo": _V2.format(shown="/"),
    "sys/fs/cgroup/user.slice/cpu.max": "max 100000\n",
    "sys/fs/cgroup/user.slice/memory.max": "max\n",
}
DOCKER_V2 = MACHINE | {
    "proc/self/cgroup": "0::/\n",
    "proc/self/mountinfo": "21 1 0:20 / /proc rw - proc proc rw\n" + _V2.format(shown="/"),
    "sys/fs/cgroup/cpu.max": "250000 100000\n",
    "sys/fs/cgroup/cpu.stat": "usage_usec 5000000\nuser_usec 4000000\n",
    "sys/fs/cgroup/memory.max": f"{4 * GIB}\n",
    "sys/fs/cgroup/memory.current": f"{3 * GIB}\n",
    "sys/fs/cgroup/memory.stat": f"anon {GIB}\ninactive_file {GIB}\n",
}
SYSTEMD_V2 = MACHINE | {
    "proc/self/cgroup": "0::/train.slice/distroml.service\n",
    "proc/self/mountinfo": _V2.format(shown="/"),
    "sys/fs/cgroup/cpu.stat": "usage_usec 1\n",
    "sys/fs/cgroup/train.slice/cpu.max": "150000 50000\n",
    "sys/fs/cgroup/train.slice/cpu.stat": "usage_usec 5000000\n",
    "sys/fs/cgroup/train.slice/memory.max": f"{16 * GIB}\n",
    "sys/fs/cgroup/train.slice/distroml.service/cpu.max": "400000 100000\n",
    "sys/fs/cgroup/train.slice/distroml.service/cpu.stat": "usage_usec 2\n",
    "sys/fs/cgroup/train.slice/distroml.service/memory.max": f"{8 * GIB}\n",
}
DOCKER_V1 = MACHINE | {
    "proc/self/cgroup": "5:memory:/docker/3f2a\n4:cpu,cpuacct:/docker/3f2a\n1:name=systemd:/docker/3f2a\n",
    "proc/self/mountinfo": v1_mount("cpu,cpuacct", "/docker/3f2a")
    + v1_mount("memory", "/docker/3f2a"),
    "sys/fs/cgroup/cpu,cpuacct/cpu.cfs_quota_us": "300000\n",
    "sys/fs/cgroup/cpu,cpuacct/cpu.cfs_period_us": "100000\n",
    "sys/fs/cgroup/cpu,cpuacct/cpuacct.usage": "5000000000\n",
    "sys/fs/cgroup/memory/memory.limit_in_bytes": f"{4 * GIB}\n",
    "sys/fs/cgroup/memory/memory.usage_in_bytes": f"{3 * GIB}\n",
    "sys/fs/cgroup/memory/memory.stat": f"inactive_file 1\ntotal_inactive_file {GIB}\n",
}
POD_V1 = MACHINE | {
    # CPU time is counted in a hierarchy apart, and the pod as a whole has less than the container
    "proc/self/cgroup": "9:memory:/kube/pod/box\n8:cpuacct:/kube/pod/box\n7:cpu:/kube/pod/box\n0::/\n",
    "proc/self/mountinfo": v1_mount("cpu", "/")
    + v1_mount("cpuacct", "/")
    + v1_mount("memory", "/")
    + "41 32 0:39 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n",
    "sys/fs/cgroup/cpu/cpu.cfs_quota_us": "-1\n",
    "sys/fs/cgroup/cpu/kube/pod/cpu.cfs_quota_us": "200000\n",
    "sys/fs/cgroup/cpu/kube/pod/cpu.cfs_period_us": "100000\n",
    "sys/fs/cgroup/cpu/kube/pod/box/cpu.cfs_quota_us": "-1\n",
    "sys/fs/cgroup/cpuacct/kube/pod/cpuacct.usage": "5000000000\n",
    "sys/fs/cgroup/cpuacct/kube/pod/box/cpuacct.usage": "7\n",
    "sys/fs/cgroup/memory/memory.limit_in_bytes": NONE_V1,
    "sys/fs/cgroup/memory/kube/pod/memory.limit_in_bytes": f"{2 * GIB}\n",
    "sys/fs/cgroup/memory/kube/pod/box/memory.limit_in_bytes": NONE_V1,
}
SEEN_FROM_OUTSIDE = DOCKER_V2 | {"proc/self/cgroup": "0::/../../system.slice/docker-3f2a.scope\n"}
ODD_PLACE = DOCKER_V2 | {
    "proc/self/mountinfo": "35 24 0:30 / /my\\040groups rw - cgroup2 none rw\n",
    "my groups/cpu.max": "100000 100000\n",
}


def lay(tree: dict[str, str], root: Path) -> Path:
    """Write a tree below ``root``."""
    for name, text in tree.items():
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    return root
