"""A machine to install on: its own processes and network, and overlays on the system's directories.

It has DistroML's dependencies on ``PYTHONPATH`` and no DistroML, so pip needs no index.
"""

import contextlib
import os
import shlex
import stat
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path

import pytest

from tests.deployments.tools import ROOT, program

PYTHON = Path(sys.executable).resolve()
LIMIT_S = 400
_CLI = shlex.join(["env", f"PYTHONPATH={ROOT}", sys.executable, "-m", "distroml.cli.main"])

# When its standard input closes, the kernel ends every process of the namespace.
_INIT = """
mount -t tmpfs tmpfs /run
for lower in "$@"; do
  layer=$(mktemp -d -p /run)
  mkdir -m 755 $layer/upper $layer/work
  mount -t overlay overlay -o "lowerdir=$lower,upperdir=$layer/upper,workdir=$layer/work" "$lower"
done
ip link set lo up
echo '127.0.0.1 localhost' > /etc/hosts
echo 'hosts: files' > /etc/nsswitch.conf
setpriv --reuid 61000 --regid 61000 --clear-groups "$0" -c 'import ensurepip, msgspec'
echo ready
cat
exit
"""


class BareHost:
    """``directory`` is the same inside and outside; commands start there."""

    def __init__(self, directory, variables, pid):
        self.directory, self.variables = directory, variables
        spaces = {"mount": "mnt", "net": "net", "pid": "pid_for_children"}
        self.enter = ["nsenter", *(f"--{flag}=/proc/{pid}/ns/{ns}" for flag, ns in spaces.items())]

    def run(self, script, code=0):
        """What a shell script prints, or its errors where it is to fail."""
        start = f'distroml() {{ {_CLI} "$@"; }}; cd {self.directory}'
        done = subprocess.run(
            [*self.enter, "bash", "-ec", f"{start}\n{script}"],
            env=self.variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=LIMIT_S,
        )
        assert done.returncode == code, f"{script}\n{done.stdout}\n{done.stderr}"
        return done.stderr if code else done.stdout

    def wait_for(self, condition):
        self.run(f"until {condition}; do ((SECONDS < {LIMIT_S // 2})); sleep 0.3; done")

    def write(self, name, text):
        path = self.directory / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)


@contextlib.contextmanager
def bare_host(overlaid=()):
    """``overlaid``: further directories in which it may write."""
    for name in ("unshare", "nsenter", "setpriv", "ip", "useradd"):
        program(name)
    with tempfile.TemporaryDirectory(prefix="distroml-host-") as place:
        directory = Path(place)
        directory.chmod(0o755)
        variables = _variables(directory)
        unshare = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
        with subprocess.Popen(
            [*unshare, "bash", "-ec", _INIT, PYTHON, *_overlaid(), *overlaid],
            env=variables,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        ) as init:
            if (said := init.stdout.readline()) != "ready\n":
                pytest.skip(f"needs root with namespaces, overlays and other users: {said}")
            yield BareHost(directory, variables, init.pid)


def _overlaid():
    """Also what hides this Python from other users, such as root's home: its overlay is open."""
    above = {*PYTHON.parents, *Path(sysconfig.get_path("purelib")).parents}
    closed = {str(path) for path in above if not path.stat().st_mode & stat.S_IXOTH}
    return sorted({"/etc", "/opt", "/var/lib", "/var/log", *closed})


def _variables(directory):
    packages = directory / "packages"
    packages.mkdir()
    for entry in Path(sysconfig.get_path("purelib")).iterdir():
        if "distroml" not in entry.name:
            (packages / entry.name).symlink_to(entry)
    return {
        "PATH": f"{PYTHON.parent}:/usr/sbin:/sbin:{os.defpath}",
        "HOME": str(directory),
        "PYTHONPATH": str(packages),
        "PIP_NO_INDEX": "1",
        "PIP_NO_DEPS": "1",
        "PIP_NO_BUILD_ISOLATION": "0",  # pip reads this as the value of 'build isolation'
        "PIP_DISABLE_PIP_VERSION_CHECK": "1",
    }
