"""``distroml-run`` names the rank and the cause of real ends, and its hooks do not change them."""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from distroml.common.host.limits import ChildGroups, Limits
from distroml.runtime.script.inside.injected import line
from tests.common.host.small_disk import mounted
from tests.launcher.launches import until

ONCE = "--no-standby --max-restarts 0"
CRASH = "import ctypes; ctypes.CDLL(None).prctl(4, 0); ctypes.string_at(0)"  # without a core file
IGNORES = "import ctypes, os; libc = ctypes.CDLL(None); libc.prctl(4, 0); libc.signal(11, 1)"
"""A script in which native code takes over SIGSEGV, as the runtimes of Java and Julia do."""


def told(run):
    """Return what the launcher has said about a failed run, on one line."""
    run.exits(1)
    return run.story


@pytest.mark.integration
def test_the_first_exception_is_the_cause_although_its_rank_exits_last(launch):
    script = """
        import atexit
        def linger():
            Path("raised").touch()
            time.sleep(100)
        if rank == 1:
            sys.excepthook = lambda *_: None
            atexit.register(linger)
            raise ValueError("the first")
        wait_for("raised")
        time.sleep(2)  # for the report of the first
        raise KeyError("a follow-up")
    """
    words = told(launch(f"{ONCE} --nproc-per-node 2 script.py", script))
    assert "cause: rank 1 on host" in words
    assert 'raise ValueError("the first")' in words


@pytest.mark.slow
def test_a_loader_workers_crash_is_named_with_its_line(launch):
    script = f"""
        import torch
        def collate(batch):
            {CRASH}
        list(torch.utils.data.DataLoader([1], num_workers=1, collate_fn=collate, multiprocessing_context="fork"))
    """
    run = launch(f"{ONCE} script.py", script)
    words = told(run)
    assert "a DataLoader worker of rank 0" in words
    assert "in collate: import ctypes" in words
    assert "Unexpected segmentation fault encountered in worker" in run.err


@pytest.mark.slow
def test_a_full_disk_is_seen_although_the_failed_save_is_removed(launch, tmp_path):
    with mounted(tmp_path / "small", "size=1m") as disk:
        script = f"""
            import torch
            try:
                torch.save(torch.zeros(2**20), "{disk}/a.pt")
            finally:
                os.remove("{disk}/a.pt")
        """
        words = told(launch(f"{ONCE} script.py", script))
    assert "(1.0 MiB) is full" in words


@contextlib.contextmanager
def memory_group(limit_bytes):
    groups = ChildGroups(f"test-ends-{os.getpid()}-")
    try:
        try:
            groups.make(1, Limits(memory_bytes=limit_bytes))
        except OSError as error:
            pytest.skip(f"memory cannot be limited here: {error}")
        yield groups.directories(1)[0]
    finally:
        until(lambda: groups.remove(1))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("b'x' * 2**30", "out of memory (cgroup limit 600 MiB)"),
        (
            "subprocess.run([sys.executable, '-c', 'b\"x\" * 2**30']); time.sleep(2); os.kill(os.getpid(), 9)",
            "from outside, not for lack of memory",
        ),
    ],
    ids=["its own kill", "another's kill"],
)
def test_a_kill_is_for_memory_only_if_the_kernel_chose_the_rank(launch, script, expected):
    with memory_group(600 * 2**20) as group:
        run = launch(
            f"{ONCE} script.py",
            script,
            preexec_fn=lambda: (group / "cgroup.procs").write_text("0"),
        )
        assert expected in told(run)


@pytest.mark.slow
@pytest.mark.parametrize(
    "script",
    [
        CRASH,
        f"import faulthandler as f; f.is_enabled() or f.enable(); {CRASH}",
        "import faulthandler as f; print(f.disable(), f.is_enabled())",
        "import os, signal; signal.signal(6, lambda *_: print('own')); os.kill(os.getpid(), 6)",
        f"{IGNORES}; import faulthandler as f; f.enable(); f.disable(); libc.kill(os.getpid(), 11)",
        f"{IGNORES}; libc.on_exit(libc['raise'], None); os.sys.exit(11)",
        "import pickle, sys; pickle.loads(pickle.dumps(sys.exit))('a message')",
        "import sys; sys.exit((3,))",
        "class E(Exception): __str__ = None\nraise E",
    ],
)
def test_the_hooks_change_neither_output_nor_exit_code(tmp_path, script):
    def outcome(**variables):
        command = [sys.executable, "-c", script]
        done = subprocess.run(command, env=os.environ | variables, capture_output=True, timeout=60)
        errors = [text for text in done.stderr.splitlines() if b"hread 0x" not in text]
        return done.returncode, done.stdout, errors[:1], errors[-1:] * (done.returncode > 0)

    directory = tmp_path / "programs/one"
    directory.mkdir(parents=True)
    startup = str(Path(line.__file__).with_name("startup"))
    hooked = outcome(**{line.DIRECTORY: str(directory), "PYTHONPATH": startup})
    assert hooked == outcome()
    assert bool((directory / line.CRASHES).read_text()) is (script == CRASH)
    assert (hooked[0] == -signal.SIGSEGV) is (CRASH in script)
