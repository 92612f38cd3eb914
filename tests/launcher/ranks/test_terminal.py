"""Debuggers and progress bars work on a terminal, also in a standby process that has taken over."""

import contextlib
import os
import re
import termios
from pathlib import Path

import pytest

from distroml.client import Client
from tests.launcher.launches import OURS, TORCHRUN, until

pytestmark = pytest.mark.slow

SCRIPT = """
    import pdb, readline
    from tqdm import tqdm
    answer = 41 + attempt()
    sys.stdout.reconfigure(encoding="utf-8")
    list(tqdm(range(3), disable=None))
    breakpoint()
"""


@pytest.mark.parametrize("by", [OURS, TORCHRUN])
def test_a_debugger_and_a_bar_work_before_and_after_a_restart(launch, by):
    keyboard, terminal = os.openpty()
    termios.tcsetwinsize(terminal, (24, 61))
    os.set_blocking(keyboard, False)
    screen = bytearray()

    def shows(pattern):
        with contextlib.suppress(BlockingIOError):
            screen.extend(os.read(keyboard, 2**16))
        return re.search(pattern, screen.decode(errors="replace"))

    def ask(keys, reply):
        os.write(keyboard, keys)
        return until(lambda: shows(reply))

    with open(keyboard, "rb"), open(terminal, "rb"):
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), terminal)
        run = launch("--max-restarts 1 script.py", SCRIPT, by=by, env={"TERM": "xterm"}, **streams)
        until(lambda: shows(r"\(Pdb\) "))
        ask(b"p answer\n", r"41\r\n\(Pdb\) ")
        up_arrow = b"\x1b[A"
        ask(up_arrow + b"\n", r"(?s)41\r\n.*41\r\n\(Pdb\) ")
        standby = r"\d+"
        if by == OURS:
            url, file = until(lambda: shows(r"at (\S+), token in (\S+)\s")).groups()
            with Client(url, token=Path(file).read_text().strip()) as client:
                (standby,) = until(lambda: ready_standbys(client))
        ask(b"p os.kill(os.getpid(), 9)\n", r"(?s)getpid.*3/3.*\(Pdb\) ")
        ask(b"p answer, os.getpid()\n", rf"\(42, {standby}\)")
        os.write(keyboard, b"continue\n")
        run.exits(0)
    assert {len(bar) for bar in re.findall(r"100%[^\r]*", screen.decode())} == {60}


def ready_standbys(client):
    workers = client.job(client.jobs()["jobs"][0]["job_id"])["workers"]
    return [one["standby"]["pid"] for one in workers if one["standby"] and one["standby"]["ready"]]
