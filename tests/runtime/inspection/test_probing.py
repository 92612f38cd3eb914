"""Real processes are asked for their stacks, in every state that one can be in. None may come to harm."""

import os
import signal
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from distroml.runtime.inspection.dumps import parsed
from distroml.runtime.inspection.probing import dumps_of, why_silent
from distroml.runtime.script.inside.injected import line

pytestmark = pytest.mark.slow


@pytest.fixture
def start(tmp_path):
    """Runs a script until it prints a line."""
    started = []

    def start(source, *options):
        (tmp_path / "tü.py").write_text(textwrap.dedent(source))
        startup = str(Path(line.__file__).with_name("startup"))
        process = subprocess.Popen(
            [sys.executable, "-u", *options, "tü.py"],
            cwd=tmp_path,
            env=os.environ | {line.DIRECTORY: str(tmp_path), "PYTHONPATH": startup},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        started.append(process)
        return process, process.stdout.readline()

    yield start
    for process in started:
        process.kill()
        process.communicate()


def stacks_of(pid):
    dump = dumps_of([pid])[pid]
    assert dump.problem == ""
    found = parsed(dump.text, 0, folders=[dump.folder], in_child=False, forced=dump.forced)
    return {one.thread: one for one in found}


@pytest.mark.integration
def test_a_native_call_is_not_interrupted_and_the_scripts_signals_stay_its_own(start):
    process, _ = start("""
        import ctypes, signal, struct, threading
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
        assert threading.active_count() == 1
        print()
        print(ctypes.CDLL(None).poll(struct.pack("ihh", 0, 1, 0), 1, -1), int(signal.sigwait([signal.SIGUSR1])))
    """)
    process.send_signal(signal.SIGUSR1)
    for _ in range(20):
        found = stacks_of(process.pid)
    assert {name: one.frames for name, one in found.items()} == {
        "MainThread": ("tü.py:6 in <module>",)
    }
    assert process.communicate(b"\n")[0] == b"1 %d\n" % signal.SIGUSR1


def test_a_thread_that_keeps_the_gil_is_seen_each_time(start):
    process, _ = start("""
        import ctypes, threading
        def keep():
            libc = ctypes.PyDLL(None)
            libc.write(1, b"\\n", 1), libc.getchar()
        (keeping := threading.Thread(target=keep, name="keeper")).start(), keeping.join()
    """)
    assert "did not respond" in dumps_of([process.pid], force=False)[process.pid].problem
    name = "keeper" if sys.version_info >= (3, 14) else ""
    for _ in range(2):
        found = stacks_of(process.pid)
        assert found.keys() == {"MainThread", name}
        assert (found[name].frames[-1], found[name].gil_held) == ("tü.py:5 in keep", True)
        assert found["MainThread"].frames[0] == "tü.py:6 in <module>"
    process.communicate(b"\n")
    assert process.returncode == 0


def test_threads_that_come_and_go_are_read_under_the_gil(start):
    """``faulthandler`` can crash such a process."""
    process, _ = start("""
        import threading
        def deep(left):
            return deep(left - 1) if left else 0
        print()
        while True:
            threads = [threading.Thread(target=deep, args=(300,)) for _ in range(4)]
            [one.start() for one in threads], [one.join() for one in threads]
    """)
    assert not any(stacks_of(process.pid)["MainThread"].gil_held for _ in range(100))
    assert process.poll() is None


def test_a_forked_child_answers_for_itself_also_without_files_in_memory(start):
    process, child = start("""
        import os, sys
        vars(os).pop("memfd_create", None)
        def load():
            print(os.getpid()), sys.stdin.read()
        os.wait() if os.fork() else load()
    """)
    assert stacks_of(int(child))["MainThread"].frames[-1].startswith("tü.py:5 in load")
    assert stacks_of(process.pid)["MainThread"].frames == ("tü.py:6 in <module>",)


def test_a_file_that_took_the_place_of_the_answers_is_left_alone(start):
    process, _ = start("""
        import os, sys, tempfile
        os.closerange(3, 100)
        files = [tempfile.TemporaryFile(buffering=0) for _ in range(9)]
        [one.write(b"own") for one in files], print(), sys.stdin.read()
        print({os.pread(one.fileno(), 99, 0) for one in files})
    """)
    assert "has closed the descriptor" in dumps_of([process.pid])[process.pid].problem
    assert process.communicate()[0] == b"{b'own'}\n"


def test_a_process_without_the_handler_gets_no_signal_that_would_kill_it(start):
    process, _ = start("""
        import ctypes, signal
        for number in range(signal.SIGRTMIN, signal.SIGRTMAX):
            signal.signal(number, signal.SIG_DFL)
        libc = ctypes.PyDLL(None)
        libc.write(1, b"\\n", 1), libc.getchar()
    """)
    assert "did not respond" in dumps_of([process.pid])[process.pid].problem
    process.communicate(b"\n")
    assert process.returncode == 0


@pytest.mark.parametrize(
    ("source", "option", "why"),
    [
        ("print(); input()", "-I", "runs with -I"),
        (
            "import os; os.execlp('sh', 'sh', '-c', 'echo; read a')",
            "-B",
            "'sh', which is not Python",
        ),
    ],
)
def test_what_cannot_answer_is_not_asked(start, source, option, why):
    process, _ = start(source, option)
    assert dumps_of([process.pid]) == {}
    assert why in why_silent(process.pid)
    process.communicate(b"\n")
    assert process.returncode == 0


def test_a_flight_recorder_that_blocks_delays_no_stack_and_gets_one_thread(start):
    process, _ = start("""
        import sys, time, types
        native = types.SimpleNamespace(_dump_fr_trace=lambda *_: time.sleep(170))
        sys.modules["torch"] = types.SimpleNamespace(_C=types.SimpleNamespace(_distributed_c10d=native))
        sys.modules["torch.distributed.distributed_c10d"] = types
        print(), input()
    """)
    for _ in range(3):
        assert [*stacks_of(process.pid)] == ["MainThread"]
    assert len(os.listdir(f"/proc/{process.pid}/task")) == 3
