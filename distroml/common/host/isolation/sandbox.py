"""Sandboxes that switch a root process to another user with a private view of the file system (mount_namespaces(7)).

The view is the host's, except for the paths that the ``Sandbox`` hides, replaces or shows. Other processes are not
affected. ``python -m distroml.common.host.isolation.sandbox`` tests the sandbox described on its standard input.
"""

from __future__ import annotations

import contextlib
import errno
import os
import struct
import subprocess
import sys
from pathlib import Path

import msgspec

from distroml.common.decoders import decode_json
from distroml.common.host.isolation.sandbox_plan import Sandbox
from distroml.common.host.isolation.system_calls import (
    MS_BIND,
    MS_NODEV,
    MS_NOEXEC,
    MS_NOSUID,
    MS_REC,
    MS_REMOUNT,
    call,
    mount,
    unshare_mounts,
)

TRIAL_TIMEOUT_S = 60.0
PRIVATE_UMASK = 0o077
PR_SET_DUMPABLE, PR_SET_NO_NEW_PRIVS = 4, 38
CAPABILITY_VERSION_3, CAPABILITY_SETS_BYTES = 0x20080522, 24
_INERT = MS_NOSUID | MS_NODEV | MS_NOEXEC


def enter(sandbox: Sandbox) -> None:
    """Irreversibly confine this process, which must be single-threaded, and its future children.

    Raises:
        OSError: confinement failed. The process may still be privileged and must exit.
    """
    user = sandbox.user
    unshare_mounts()
    os.setgroups(user.groups)
    os.setresgid(user.gid, user.gid, user.gid)
    os.setresuid(user.uid, 0, 0)  # ``access`` now checks as the user, while root mounts
    os.umask(0o022)
    _arrange(sandbox)
    _hide_processes()
    os.setresuid(user.uid, user.uid, user.uid)
    # Drop all capabilities: under SECBIT_NO_SETUID_FIXUP they survive the change of user (capabilities(7)).
    call("capset", struct.pack("Ii", CAPABILITY_VERSION_3, 0), bytes(CAPABILITY_SETS_BYTES))
    call("prctl", PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    # Ranks share memory through /proc/PID, which a change of user makes inaccessible.
    call("prctl", PR_SET_DUMPABLE, 1, 0, 0, 0)
    os.umask(PRIVATE_UMASK)
    os.chdir(sandbox.home)
    os.environ.update(HOME=sandbox.home, PWD=sandbox.home, USER=user.name, LOGNAME=user.name)


def problem_with(sandbox: Sandbox, environ: dict[str, str]) -> str:
    """Test this Python interpreter in a sandbox, and return the error message, or "" on success."""
    try:
        trial = subprocess.run(
            [sys.executable, "-m", __name__],
            input=msgspec.json.encode(sandbox),
            env=environ,
            capture_output=True,
            timeout=TRIAL_TIMEOUT_S,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return str(error)
    last_line = trial.stderr.decode(errors="replace").strip().rpartition("\n")[2]
    return (last_line or f"exit code {trial.returncode}") if trial.returncode else ""


def _arrange(sandbox: Sandbox) -> None:
    """Set up the mounts that ``sandbox`` describes."""
    for device, copy in sandbox.devices.items():
        mount(copy, device, MS_BIND)
        mount("none", device, MS_REMOUNT | MS_BIND | MS_NOSUID | MS_NOEXEC)  # clears nodev
    wanted = {path: path for path in sandbox.shown if os.path.isdir(path)} | sandbox.replaced
    real = {os.path.realpath(target): source for target, source in wanted.items()}
    # Mount parents before children, and the target of a symlink before the symlink.
    ordered = dict(sorted(real.items()) + sorted(wanted.items()))
    with contextlib.ExitStack() as stack:
        sources = {}
        for target, source in ordered.items():  # before anything covers them
            descriptor = os.open(source, os.O_PATH | os.O_DIRECTORY)
            stack.callback(os.close, descriptor)
            sources[Path(target)] = f"/proc/self/fd/{descriptor}"
        for path in sandbox.hidden:
            _cover(Path(path))
        for place, source in sources.items():
            _show(source, place)


def _cover(path: Path) -> None:
    """Hide a directory or file by mounting an empty one over it."""
    if path.is_dir():
        mount("tmpfs", path, _INERT, "tmpfs", "mode=755,size=1m")
    elif path.exists():
        mount(os.devnull, path, MS_BIND)


def _show(source: str, target: Path) -> None:
    """Bind-mount ``source`` at ``target``, and make ``target`` reachable for the sandbox's user."""
    if os.access(target, os.F_OK) and target.samefile(source):
        return
    for part in (*reversed(target.parents), target):
        with contextlib.suppress(FileExistsError):
            part.mkdir()
        if part.lstat().st_uid == os.getuid():  # the user could swap it for a symlink
            raise PermissionError(errno.EPERM, "Must not belong to the sandbox's user", str(part))
        if part != target and not os.access(part, os.X_OK):
            _cover(part)  # the user could see nothing in it anyway
    mount(source, target, MS_BIND | MS_REC)


def _hide_processes() -> None:
    try:
        mount("proc", "/proc", _INERT, "proc", "hidepid=invisible")
    except OSError as error:
        # Linux before 5.8 does not know the option's name, and would apply its number to the whole host.
        if error.errno != errno.EINVAL:
            raise


if __name__ == "__main__":
    enter(decode_json(sys.stdin.buffer.read(), type=Sandbox))
    Path(__file__).read_bytes()
    os.execv(sys.executable, [sys.executable, "-c", "import msgspec"])
