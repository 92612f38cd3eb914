"""A Slurm site on this machine: munge, a controller and several slurmd, in namespaces that end with it.

It runs the Slurm that ``unpack.py`` has put into ``SLURM_FOLDER``, or else into the environment's folder ``slurm``.
"""

import contextlib
import os
import re
import shlex
import signal
import stat
import subprocess
import sys
import time
import uuid
from pathlib import Path

import pytest

from tests.deployments.tools import ROOT, program

HOSTS = {f"n{number}": f"10.77.0.{number}" for number in (1, 2, 3, 4)}
WAIT_LIMIT_S = 400
SLURM = Path(os.environ.get("SLURM_FOLDER") or Path(sys.prefix, "slurm"))
UNSHARE = ("unshare", "--net", "--uts", "--pid", "--mount-proc", "--fork", "--kill-child")
CONFIGURATION = """
ClusterName=test
SlurmctldHost=login(127.0.0.1)
AuthInfo=socket={root}/munge.socket,cred_expire=10
StateSaveLocation={root}/controller
SlurmctldPidFile={root}/controller.pid
SlurmctldLogFile={root}/controller.log
SlurmdSpoolDir={root}/%n
SlurmdPidFile={root}/%n.pid
SlurmdLogFile={root}/%n.log
SlurmdParameters=config_overrides
MailProg=/bin/true
PluginDir={slurm}/plugins
ProctrackType=proctrack/{tracking}
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
GresTypes=gpu
SchedulerParameters=batch_sched_delay=0,sched_interval=1
MessageTimeout=60
MinJobAge=36000
ReturnToService=2
{hosts}
PartitionName=all Nodes=ALL Default=YES
"""
CGROUPS = "CgroupPlugin=cgroup/v{version}\nCgroupMountpoint={root}/cgroups\nIgnoreSystemd=yes\n"
MOUNT_CGROUPS = {
    1: "mkdir cgroups/freezer; mount -t cgroup -o freezer freezer cgroups/freezer",
    2: "mount -t cgroup2 cgroup2 cgroups",
}


class Site:
    """Commands run as on its login node, in the directory ``home``.

    With the ``tracking`` "cgroup", Slurm signals only the first process of a task. With "linuxproc", it signals all.
    """

    def __init__(self, root, tracking="cgroup"):
        if not (SLURM / "plugins").exists():
            pytest.skip("Slurm is not installed; see 'make deploy-tools'")
        for name in ("ip", "nsenter", "unshare"):
            program(name)
        if subprocess.run([*UNSHARE, "true"], capture_output=True, check=False).returncode:
            pytest.skip("namespaces cannot be made here")
        self.root, self.home = root, root / "my project"
        self.environ = {
            "PATH": f"{Path(sys.executable).parent}:{SLURM}/bin:{os.environ['PATH']}:/usr/sbin",
            "PYTHONPATH": str(ROOT),
            "HOME": str(root),
            "TMPDIR": str(root),
            "SLURM_CONF": str(root / "slurm.conf"),
        }
        self._cgroup_version, self._cgroup = _new_cgroup()
        self._write_files(tracking)
        with (root / "daemons.log").open("w") as log:
            self._unshare = subprocess.Popen(
                [*UNSHARE, "--cgroup", "bash", "-ec", self._boot_script()],
                preexec_fn=lambda: (self._cgroup / "cgroup.procs").write_text("0"),
                env=self.environ,
                cwd=root,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
            )

    def _write_files(self, tracking):
        self.home.mkdir()
        (self.root / "cgroups").mkdir()
        cgroups = CGROUPS.format(root=self.root, version=self._cgroup_version)
        (self.root / "cgroup.conf").write_text(cgroups)
        (self.root / "munge.key").write_bytes(os.urandom(128))
        (self.root / "munge.key").chmod(0o600)
        hosts = "\n".join(
            f"NodeName={host} NodeAddr={address} Port={port} CPUs=8 Gres=gpu:a100:4"
            for port, (host, address) in enumerate(HOSTS.items(), 17001)
        )
        values = {"root": self.root, "hosts": hosts, "slurm": SLURM, "tracking": tracking}
        (self.root / "slurm.conf").write_text(CONFIGURATION.format(**values))
        (self.root / "gres.conf").write_text(f"Name=gpu Type=a100 File={self.root}/gpu[0-3]\n")
        for number in range(4):
            os.mknod(self.root / f"gpu{number}", stat.S_IFCHR, os.stat(os.devnull).st_rdev)
        names = "".join(f"{address} {host}\n" for host, address in HOSTS.items())
        (self.root / "hosts").write_text(f"127.0.0.1 localhost login\n{names}")
        for host in HOSTS:
            (self.root / host).mkdir()
            (self.root / f"{host}.boot").write_text(f"{uuid.uuid4()}\n")

    def _boot_script(self):
        """Each host has its own name and boot id, by which a node knows that it has moved."""
        munge_files = (f"--{kind}-file=$PWD/munge.{kind}" for kind in ("key", "pid", "seed", "log"))
        lines = [
            "hostname login; ip link set lo up; mount --bind hosts /etc/hosts",
            "mount -t tmpfs tmpfs /dev/shm",
            MOUNT_CGROUPS[self._cgroup_version],
            *(f"ip address add {address}/32 dev lo" for address in HOSTS.values()),
            f"munged --force --socket=$PWD/munge.socket {' '.join(munge_files)}",
            "slurmctld -D &",
        ]
        for host in HOSTS:
            start = f"hostname {host}; mount --bind {host}.boot /proc/sys/kernel/random/boot_id; exec slurmd -D -N {host} -d {SLURM}/bin/slurmstepd"
            lines.append(f"unshare --uts --mount sh -ec {shlex.quote(start)} &")
        return "\n".join([*lines, "touch booted", "cat; exit"])

    def wait_until_up(self):
        self.until("the daemons", (self.root / "booted").exists)
        idle = ("sinfo", "--noheader", "--Node", "--format=%T")
        self.until("idle hosts", lambda: self.run(*idle).stdout.split() == ["idle"] * len(HOSTS))

    def close(self):
        """The first process of the namespace ends with its input, and all others with it."""
        self._unshare.communicate(timeout=WAIT_LIMIT_S)
        for folder, _, _ in os.walk(self._cgroup, topdown=False):
            os.rmdir(folder)

    def run(self, *command, **variables):
        spaces = f"/proc/{self._unshare.pid}/ns"
        enter = [f"--net={spaces}/net", f"--uts={spaces}/uts", f"--mount={spaces}/mnt"]
        enter.append(f"--pid={spaces}/pid_for_children")
        return subprocess.run(
            ["nsenter", *enter, "env", f"--chdir={self.home}", *map(str, command)],
            env=self.environ | variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=WAIT_LIMIT_S,
            check=False,
        )

    def call(self, *command, **variables):
        done = self.run(*command, **variables)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def sbatch(self, options, arguments, **variables):
        """Returns the Slurm job's id."""
        script = ROOT / "deploy/slurm/distroml.sbatch"
        words = [*options.split(), script, *shlex.split(arguments)]
        return self.call("sbatch", "--parsable", *words, **variables).strip()

    def output(self, job):
        path = self.home / f"slurm-{job}.out"
        return path.read_text() if path.exists() else ""

    def field(self, job, name):
        return re.search(rf"\b{name}=(\S+)", self.call("scontrol", "show", "job", job))[1]

    def has_ended(self, job):
        return self.field(job, "JobState") in ("COMPLETED", "FAILED", "CANCELLED", "TIMEOUT")

    def exit_code(self, job):
        self.until(f"the end of job {job}", lambda: self.has_ended(job))
        code, killed_by = map(int, self.field(job, "ExitCode").split(":"))
        return code or -killed_by

    def until(self, what, condition, job=None):
        """Wait for a condition, but not beyond the end of ``job``."""
        deadline = time.monotonic() + WAIT_LIMIT_S
        while not condition():
            is_over = self._unshare.poll() is not None or (job and self.has_ended(job))
            if is_over or time.monotonic() > deadline:
                logs = (self.root / "daemons.log", *sorted(self.home.glob("slurm-*.out")))
                tails = "\n".join(f"--- {log.name}\n{log.read_text()[-2500:]}" for log in logs)
                pytest.fail(f"waited in vain for {what}\n{tails}")
            time.sleep(0.3)

    def job_processes(self):
        """The command lines of all processes of this site's batch jobs, by pid."""
        own = os.readlink(f"/proc/{self._unshare.pid}/ns/pid_for_children")
        found = {}
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                is_ours = os.readlink(process / "ns/pid") == own
                if is_ours and b"SLURM_SUBMIT_DIR=" in (process / "environ").read_bytes():
                    found[int(process.name)] = (process / "cmdline").read_text()
        return found

    def kill_jobs(self):
        _kill_at_once(self.job_processes)

    def lose(self, host):
        """Kill a host with its daemons, and have Slurm notice that without waiting for its timeout."""
        daemon = self.call("cat", self.root / f"{host}.pid").strip()
        space = self.call("readlink", f"/proc/{daemon}/ns/uts").strip()

        def processes():
            found = []
            for process in Path("/proc").glob("[0-9]*"):
                with contextlib.suppress(OSError):
                    if os.readlink(process / "ns/uts") == space:
                        found.append(int(process.name))
            return found

        _kill_at_once(processes)
        self.call("scontrol", "update", f"nodename={host}", "state=down", "reason=lost")


def _new_cgroup():
    """Create a cgroup below this process's own, and return its version and path. The site sees no other.

    Slurm refuses version 2 on a machine that has both.
    """
    memberships = Path("/proc/self/cgroup").read_text()
    for version, controller in ((1, "freezer"), (2, "")):
        if own := re.search(rf"^\d+:{controller}:/(.*)", memberships, re.MULTILINE):
            cgroup = Path("/sys/fs/cgroup", controller, own[1], f"slurm-site-{uuid.uuid4().hex}")
            with contextlib.suppress(OSError):
                cgroup.mkdir()
                return version, cgroup
            break
    pytest.skip("cgroups cannot be made here")


def _kill_at_once(find):
    """As a power cut: no process sees another one die."""
    while processes := find():
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for pid in processes:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)
