"""What gets past Python's diversions meets the kernel, which ends the process before anything has changed."""

import fcntl
import os
import select
import socket
import sqlite3

import pytest

from tests.runtime.script.inside.injected.standby.sandbox.scripts import FILES, Run

pytestmark = pytest.mark.integration

C = """
    import ctypes, fcntl, mmap, posix, signal, socket, sqlite3
    c = ctypes.CDLL(None)
    def in_thread(call): (thread := threading.Thread(target=call)).start(); thread.join()
    earlier, folder = os.open("log.txt", os.O_RDONLY), os.open("out", os.O_RDONLY)
"""
CHANGES = {
    "fopen": ("c.fopen(b'log.txt', b'a')", "log.txt"),
    "creat": ("c.creat(b'new', 0o600)", "new"),
    "exclusive": ("c.mkstemp(ctypes.create_string_buffer(b'draftXXXXXX'))", "draft"),
    "truncate": ("c.truncate(b'latest/model.pt', 0)", "out/checkpoint-8/model.pt"),
    "dir_fd": ("c.unlinkat(folder, b'checkpoint-4/model.pt', 0)", "out/checkpoint-4/model.pt"),
    "proc": ("c.open(b'/proc/self/fd/%d' % earlier, os.O_WRONLY | os.O_TRUNC)", "log.txt"),
    "symlink": (
        "c.symlink(os.path.abspath('log.txt').encode(), link := tempfile.mkdtemp().encode() + b'/a'); c.creat(link, 0)",
        "log.txt",
    ),
    "link": ("c.link(b'log.txt', tempfile.mkdtemp().encode() + b'/a')", "log.txt"),
    "rename": ("c.rename(tempfile.mkstemp()[1].encode(), b'log.txt')", "log.txt"),
    "mkdir": ("c.mkdir(b'out/new/', 0o700)", "out/new"),
    "rmdir": ("c.rmdir(b'out/checkpoint-4')", "out/checkpoint-4"),
    "times": ("c.futimens(earlier, None)", "log.txt"),
    "mode": ("c.chmod(b'log.txt', 0)", "log.txt"),
    "xattr": ("c.setxattr(b'log.txt', b'user.a', b'1', 1, 0)", "log.txt"),
    "socket": ("socket.socket(socket.AF_UNIX).bind('socket')", "socket"),
    "sqlite": ("sqlite3.connect('runs.db').execute('create table a (b)')", "runs.db"),
    "thread": ("in_thread(lambda: c.unlink(b'log.txt'))", "log.txt"),
    "shell": ("os.system('(sleep 0; echo 3 >> log.txt) & wait')", "log.txt"),
    "isolated": ("subprocess.run([sys.executable, '-I', '-c', 'open(\"new\", \"w\")'])", "new"),
}


@pytest.mark.integration("fopen", "symlink", "shell")
@pytest.mark.parametrize("name", CHANGES)
def test_a_native_change_ends_a_rehearsal_with_the_name_of_the_file(run: Run, name: str) -> None:
    before, (change, path) = run.state(), CHANGES[name]
    outcome = run.execute(C, "enter()", change)
    assert [f" {run.folder}/{path}" in refusal for refusal in outcome.refusals] == [True], outcome
    assert run.state() == before


def test_a_survivor_is_guarded_in_the_threads_and_descriptors_that_it_had(run: Run) -> None:
    outcome = run.execute(
        C,
        """
        from concurrent.futures import ThreadPoolExecutor
        (pool := ThreadPoolExecutor(1)).submit(int).result()
        fcntl.lockf(locked := os.open("log.txt", os.O_WRONLY), fcntl.LOCK_EX)  # so it is not muted
        discard()
        pool.submit(c.write, locked, b"garbage", 7).result()
        """,
    )
    assert ["log.txt" in refusal for refusal in outcome.refusals] == [True], outcome
    assert run.texts() == FILES


@pytest.mark.integration("datagram")
@pytest.mark.parametrize(
    ("effect", "reason"),
    [
        (
            "(link := socket.socket(type=socket.SOCK_DGRAM)).connect(address); c.write(link.fileno(), b'1', 1)",
            "contacts 127.0.0.1:",
        ),
        ("posix.open('../queue', os.O_RDONLY | os.O_NONBLOCK)", "takes data from"),
        ("c.shmget(0, 4096, 0o600)", "which the guard cannot judge"),
        ("os.execv('/bin/true', ['true'])", "replaces its process"),
    ],
    ids=["datagram", "fifo", "unknown", "exec"],
)
def test_other_effects_end_it_too(run: Run, effect: str, reason: str) -> None:
    os.mkfifo(run.top / "queue")
    with socket.socket(type=socket.SOCK_DGRAM) as service:
        service.bind(("127.0.0.1", 0))
        outcome = run.execute(C, f"address = {service.getsockname()}; enter()", effect)
        assert not select.select([service], [], [], 0)[0]
    assert [reason in refusal for refusal in outcome.refusals] == [True], outcome


def test_a_reader_of_a_database_takes_no_lock_and_stops_at_a_writers(run: Run) -> None:
    with sqlite3.connect(run.folder / "set.db") as database:
        database.executescript("create table a (b); insert into a values (1), (2), (3)")
    database.close()
    reads = """
        enter()
        rows = sqlite3.connect("file:set.db?mode=ro", uri=True).execute("select b from a")
        c.flock(earlier, fcntl.LOCK_SH)
        assert next(rows) == (1,)
        assert not any(f":{os.stat(name).st_ino} " in open("/proc/locks").read() for name in ("set.db", "log.txt"))
    """
    run.succeed(C, reads)
    with open(run.folder / "log.txt") as log:
        fcntl.flock(log, fcntl.LOCK_EX)
        assert ["locks" in refusal for refusal in run.execute(C, reads).refusals] == [True]


def test_openmp_may_replace_the_registration_that_a_fork_has_left_for_its_pid(run: Run) -> None:
    output = run.succeed(
        C,
        """
        path = f"/dev/shm/__KMP_REGISTERED_LIB_{os.getpid()}_{os.getuid()}"
        open(path, "w").close()
        enter()
        results = c.open(path.encode(), os.O_RDWR) > 0, c.unlink(path.encode())
        sandbox.leave()
        print(*results)
        """,
    )
    assert output == "True 0\n"


def test_the_death_of_the_guard_kills_the_script_and_its_children(run: Run) -> None:
    outcome = run.execute(
        C,
        """
        enter()
        (guard,) = map(int, open(f"/proc/self/task/{os.getpid()}/children").read().split())
        if not os.fork():
            os.kill(guard, signal.SIGKILL)
            while open(f"/proc/{guard}/cmdline").read(): pass
        else:
            os.wait()
        c.unlink(b"log.txt")
        """,
    )
    assert (outcome.code, outcome.refusals, run.texts()) == (-9, [], FILES)


def test_signals_and_stops_reach_a_guarded_process_and_its_children_go_free(run: Run) -> None:
    output = run.succeed(
        C,
        """
        enter()
        got = []
        signal.signal(signal.SIGUSR1, lambda *_: got.append("signal"))
        os.kill(os.getpid(), signal.SIGUSR1)
        child = subprocess.Popen("read line; echo $line > made", shell=True, stdin=subprocess.PIPE)
        child.send_signal(signal.SIGSTOP)
        assert os.WIFSTOPPED(os.waitpid(child.pid, os.WUNTRACED)[1])
        child.send_signal(signal.SIGCONT)
        sandbox.leave()
        child.communicate(b"real\\n")
        print(*got)
        """,
    )
    assert (output, run.texts()) == ("signal\n", FILES | {"made": "real\n"})


@pytest.mark.frameworks
@pytest.mark.slow
@pytest.mark.parametrize(
    "write",
    [
        "import torch; torch.from_file('log.txt', shared=True, size=1).zero_()",
        "import torch; torch.jit.trace(torch.nn.ReLU(), torch.ones(1))._c.save('log.txt')",
        "import pyarrow; pyarrow.OSFile('log.txt', 'wb').write(b'new')",
    ],
    ids=["from_file", "jit", "pyarrow"],
)
def test_the_native_writers_of_libraries_end_a_rehearsal(run: Run, write: str) -> None:
    outcome = run.execute("enter()", write)
    assert [f"{run.folder}/log.txt" in refusal for refusal in outcome.refusals] == [True], outcome
    assert run.texts() == FILES
