"""``distroml-run`` tells the failures of the infrastructure from those of a real script."""

import os
import re

import pytest

NATIVE = """
    import ctypes
    say(f"terminal: {os.isatty(2)}")
    text = f"terminate called after throwing an instance of 'c10::Error'\\n  what():  {sys.argv[2]}\\n"
    if attempt() < 2:  # the second start is a standby process's
        libc = ctypes.PyDLL(None)
        for line in text.encode().splitlines(keepends=True):
            if sys.argv[1] == "stdio":
                libc.fputs(line, ctypes.c_void_p.in_dll(libc, "stderr"))
            elif sys.argv[1] == "python":
                os.write(2, line)
            else:
                libc.write(2, line, len(line))
        libc.prctl(4, 0)  # PR_SET_DUMPABLE: no core file
        libc.abort()
"""


@pytest.mark.parametrize(
    ("how", "error", "code"),
    [
        pytest.param(
            "stdio", "NCCL error: remote process exited", 0, marks=pytest.mark.integration
        ),
        pytest.param("python", "NCCL error: remote process exited", 0, marks=pytest.mark.slow),
        pytest.param("stdio", "CUDA error: an illegal memory access", 1, marks=pytest.mark.slow),
    ],
)
def test_the_error_before_an_abort_is_seen_on_a_terminal(launch, how, error, code):
    screen, terminal = os.openpty()
    with open(screen, "rb", buffering=0) as shown, open(terminal, "wb"):
        run = launch(f"script.py {how} '{error}'", NATIVE, stderr=terminal)
        run.exits(code)
        assert run.out == "terminal: True\n" * (1 if code else 3)
        assert f"  what():  {error}".encode() in shown.read(4096)


@pytest.mark.slow
def test_a_plain_system_call_before_an_abort_is_seen_in_a_file(launch):
    launch("script.py call 'NCCL error: remote process exited'", NATIVE).exits(0)


@pytest.mark.slow
def test_a_bug_ends_the_run_although_its_peer_reports_the_network_first(launch):
    script = """
        say("started")
        if rank == 0:
            Path("lost").touch()
            raise RuntimeError("NCCL error: remote process exited or there was a network error")
        wait_for("lost")
        time.sleep(2)
        raise ValueError("a typo")
    """
    run = launch("--nproc-per-node 2 --no-standby script.py", script)
    run.exits(1)
    assert run.out.count("started") == 2
    assert re.search(r"cause: rank 1 on host \S+ raised ValueError", run.err)


@pytest.mark.slow
@pytest.mark.parametrize(("saves", "code"), [(True, 0), (False, 1)])
def test_a_script_without_steps_outlasts_many_kills_if_it_saves(launch, saves, code):
    script = f"""
        if {saves}:
            before = Path("checkpoint.pt").read_text() if attempt() else ""
            Path("new.tmp").write_text(before + "more")
            os.replace("new.tmp", "checkpoint.pt")
        if attempt() < 6:
            os.kill(os.getpid(), signal.SIGKILL)
    """
    launch("--no-standby script.py", script).exits(code)
