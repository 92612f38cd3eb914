"""What ``/proc/PID/stat`` says about a process."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
from pathlib import Path

from distroml.common.host.process_tree import all_stats, stat_of, state_of


def test_a_process_whose_name_looks_like_fields(tmp_path: Path) -> None:
    program = tmp_path / "a) Z (b"
    program.symlink_to(shutil.which("sh") or "/bin/sh")
    with subprocess.Popen(
        ["sh", "-c", "echo; read line"],
        executable=program,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as child:
        try:
            assert child.stdout is not None
            child.stdout.readline()  # by now it has its name
            child.send_signal(signal.SIGSTOP)
            os.waitid(os.P_PID, child.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
            stat = dict(all_stats())[child.pid]
            assert (stat.name, stat.state, stat.parent) == (b"a) Z (b", "T", os.getpid())
        finally:
            child.kill()
    assert (stat_of(child.pid), state_of(child.pid)) == (None, "")
