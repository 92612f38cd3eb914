"""What tests of confinement need of the machine."""

from __future__ import annotations

import contextlib
import os
import stat
import subprocess
import tempfile
from pathlib import Path

import pytest

import distroml
from distroml.common.host.cgroups import groups_of

VISION_UID, SPEECH_UID = 61001, 61002


def _may_confine() -> bool:
    """Root in a container may lack capabilities, other users, or the right to a new /proc."""
    trial = f"unshare --mount-proc setpriv --reuid {SPEECH_UID} --regid {SPEECH_UID} --clear-groups true"
    return os.geteuid() == 0 and not subprocess.call(trial, shell=True, stderr=subprocess.DEVNULL)


def _is_installed_for_all() -> bool:
    return all(os.stat(module.__file__).st_mode & stat.S_IROTH for module in (os, pytest, distroml))


def _may_limit(controller: str, *files: str) -> bool:
    """Whether a new group gets one of these files, without a change to any group that exists."""
    for own in groups_of(controller).directories[:1]:
        with contextlib.suppress(OSError):
            trial = Path(tempfile.mkdtemp(prefix="distroml-trial-", dir=own))
            found = any((trial / name).exists() for name in files)
            trial.rmdir()
            return found
    return False


needs_root = pytest.mark.skipif(
    not (_may_confine() and _is_installed_for_all()),
    reason="sandboxes need root with CAP_SYS_ADMIN, and a Python that all users may read",
)
needs_cgroups = pytest.mark.skipif(
    not _may_limit("memory", "memory.max", "memory.oom_control")
    or not _may_limit("cpu", "cpu.max", "cpu.cfs_quota_us"),
    reason="this process may make no cgroups",
)
