"""What tests of confinement need of the machine."""

from __future__ import annotations

import os
import subprocess

import pytest

from distroml.host.cgroups import groups_of, read_text

VISION_UID, SPEECH_UID = 61001, 61002


def _may_mount() -> bool:
    return not subprocess.call("unshare --mount true", shell=True, stderr=subprocess.DEVNULL)


def _may_limit(controller: str) -> bool:
    """Without a change to any group that exists."""
    own = groups_of(controller)
    if not own.directories or not os.access(own.directories[0], os.W_OK):
        return False
    enabled = read_text(own.directories[0] / "cgroup.subtree_control").split()
    return own.version == 1 or controller in enabled


needs_root = pytest.mark.skipif(
    os.geteuid() != 0 or not _may_mount(), reason="only root with CAP_SYS_ADMIN can make sandboxes"
)
needs_cgroups = pytest.mark.skipif(
    not all(map(_may_limit, ("memory", "cpu"))), reason="this process may make no cgroups"
)
