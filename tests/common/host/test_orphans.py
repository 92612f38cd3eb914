"""Ends that nobody waits for are taken note of; those that somebody waits for are left to them."""

from __future__ import annotations

import os
import subprocess

from distroml.common.host.orphans import ended_children, sweep


def test_what_is_still_there_at_the_second_sweep_is_reaped() -> None:
    with subprocess.Popen(["true"]) as left, subprocess.Popen(["cat"], stdin=subprocess.PIPE):
        os.waitid(os.P_PID, left.pid, os.WEXITED | os.WNOWAIT)
        seen = sweep(set())
        assert left.pid in seen
        assert left.pid in ended_children(), "its parent may be about to ask"
        assert left.pid not in sweep(seen)
        assert left.pid not in ended_children()
