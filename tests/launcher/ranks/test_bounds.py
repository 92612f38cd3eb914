"""Neither restarts nor output make the launcher's processes or its private directory grow without bound."""

import contextlib
import os
import re
from collections import Counter
from pathlib import Path

import pytest

from tests.launcher.launches import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def usage(run) -> Counter:
    """Sum up what the launcher and all its processes hold. The job's history has limits of its own."""
    found = Counter()
    for pid in run.processes():
        with contextlib.suppress(OSError):
            memory = re.search(r"RssAnon:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
            found["MiB of memory"] += int(memory[1]) / 1024 if memory else 0
            found["threads"] += len(os.listdir(f"/proc/{pid}/task"))
            found["descriptors"] += len(os.listdir(f"/proc/{pid}/fd"))
    for folder, folders, files in os.walk(run.temporary):
        for name in () if "history" in Path(folder).parts else (*folders, *files):
            with contextlib.suppress(OSError):
                found["MiB of files"] += os.lstat(Path(folder, name)).st_blocks / 2048
                found["files"] += 1
    return found


def holds_files_of_ended_scripts(run) -> bool:
    """Return whether the launcher still holds deleted files, as it does for a second in case a cleaner is at work."""
    links = []
    for descriptor in Path(f"/proc/{run.process.pid}/fd").iterdir():
        with contextlib.suppress(OSError):
            links.append(os.readlink(descriptor))
    return any("/programs/" in link and link.endswith("(deleted)") for link in links)


def test_fifty_restarts_leave_nothing_behind(launch):
    script = """
        say(f"attempt {attempt()} of rank {rank}")
        if attempt() in (10, 50):
            wait_for(f"go-{attempt()}")
        if attempt() < 50:
            os.kill(os.getpid(), signal.SIGKILL) if rank == attempt() % 2 else time.sleep(600)
    """
    run = launch("--nproc-per-node 2 --max-restarts 50 --tee 3 --no-standby script.py", script)
    used = {}
    for attempt in range(10, 51, 10):
        run.prints(f"attempt {attempt} of", 2 if attempt in (10, 50) else 1)
        if attempt in (10, 50):
            until(lambda: not holds_files_of_ended_scripts(run))
            used[attempt] = usage(run)
        (run.folder / f"go-{attempt}").touch()
    run.exits(0)
    grown = used[50] - used[10]
    assert max(grown.values(), default=0) < 20, grown  # half of what one leak per restart would add
    assert not run.leftovers()


def test_a_flood_of_lines_is_printed_and_not_kept(launch):
    script = """
        say("ready")
        wait_for("go")
        for _ in range(2**16):
            say("x" * 4095)
        wait_for("end")
    """
    reading, writing = os.pipe()
    run = launch("--tee 1 --no-standby script.py", script, stdout=writing)
    os.close(writing)
    with open(reading, "rb") as output:
        assert output.readline() == b"[default0]:ready\n"
        before = usage(run)
        (run.folder / "go").touch()
        characters = 0
        while characters < 4095 * 2**16:
            line = output.readline()
            assert line, run.err
            characters += line.count(b"x")
        until(lambda: (usage(run) - before)["MiB of files"] < 100)
        assert (usage(run) - before)["MiB of memory"] < 64
        (run.folder / "end").touch()
        run.exits(0)


def test_a_standby_process_that_only_prints_is_ended(launch):
    script = """
        while os.readlink("/proc/self/fd/1").endswith("/output"):  # only in a standby process
            say("x" * 2**16)
            time.sleep(0.005)
        wait_for("end")
    """
    run = launch("script.py", script)
    with run.client() as client:
        job_id = client.jobs()["jobs"][0]["job_id"]
        until(lambda: "prints too much" in str(client.logs(job_id)["lines"]))
    assert not list(run.temporary.rglob("output"))
    (run.folder / "end").touch()
    run.exits(0)
