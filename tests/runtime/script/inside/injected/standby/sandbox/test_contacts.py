"""A script in the sandbox reaches no service and no other process, and its own processes stay inside with it."""

import json
import select
import socket
import subprocess
from collections.abc import Iterator

import pytest

from distroml.model.layout import obstacles
from tests.runtime.script.inside.injected.standby.sandbox.scripts import FILES, Run


@pytest.fixture
def service() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server


def address_of(service: socket.socket) -> str:
    return f"import socket; address = {service.getsockname()}"


def library(name: str, source: str) -> str:
    """Return code that makes a module of this name."""
    return f"sys.modules['{name}'] = {name} = type(sys)('{name}'); exec({source!r}, vars({name}))"


@pytest.mark.integration("connect")
@pytest.mark.parametrize(
    ("contact", "reason"),
    [
        ("socket.create_connection(address)", "contacts 127.0.0.1:"),
        ("socket.create_server(('127.0.0.1', 0))", "opens a server"),
        ("os.system('touch made')", "/files/made"),
        ("subprocess.run(['rm', '-r', 'out'])", "/files/out/checkpoint-"),
        ("os.kill(other.pid, 15)", "sends a signal"),
        (
            "from multiprocessing.shared_memory import *; SharedMemory('of-this-test')",
            "/dev/shm/of-this-test",
        ),
        ("huggingface_hub.get(socket, address)", "contacts the Hugging Face hub"),
        ("wandb.Api.get(socket, address)", "uses wandb"),
    ],
    ids=["connect", "listen", "system", "subprocess", "signal", "memory", "hub", "wandb"],
)
def test_a_contact_refuses_before_it_happens(
    run: Run, service: socket.socket, contact: str, reason: str
) -> None:
    before, gets = (
        run.state(),
        "def get(socket, address): socket.create_connection(address)\nclass Api: get = get",
    )
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as other:
        outcome = run.execute(
            address_of(service),
            *(library(name, gets) for name in ("huggingface_hub", "wandb")),
            "enter()",
            contact.replace("other.pid", str(other.pid)),
        )
    assert [reason in refusal for refusal in outcome.refusals] == [True], outcome
    assert (other.returncode, run.state()) == (0, before)
    assert not select.select([service], [], [], 0)[0]


@pytest.mark.integration
def test_an_open_connection_gets_nothing(run: Run, service: socket.socket) -> None:
    outcome = run.execute(
        address_of(service),
        "link = socket.create_connection(address); link.sendall(b'real')",
        "discard(); link.makefile('wb', 0).write(b'garbage')",
    )
    with service.accept()[0] as link, link.makefile("rb") as received:
        assert (received.read(), len(outcome.refusals)) == (b"real", 1)


@pytest.mark.integration
def test_git_reports_without_touching_its_index(run: Run) -> None:
    git = ["git", "-c", "user.name=a", "-c", "user.email=a@example.org"]
    for words in (["init", "-q"], ["add", "."], ["commit", "-qm", "first"]):
        subprocess.run([*git, *words], cwd=run.folder, check=True)
    (run.folder / "log.txt").unlink()
    (run.folder / "log.txt").write_text(FILES["log.txt"])
    before = run.state()
    run.succeed("""
        enter()
        os.mkdir("dated"); os.chdir("dated")
        assert subprocess.check_output(["git", "diff"]) == subprocess.check_output("git status -s", shell=True) == b""
        assert b"dirty" not in subprocess.check_output(["git", "describe", "--always", "--dirty"])
    """)
    assert run.state() == before


@pytest.mark.integration
def test_any_program_may_run_that_changes_nothing(run: Run) -> None:
    output = run.succeed("""
        enter()
        lines = subprocess.check_output(["bash", "-c", "sort log.txt > $(mktemp); tac log.txt"])
        sandbox.leave()
        print(lines)
    """)
    assert output == "b'2\\n1\\n'\n"


@pytest.mark.integration("spawn")
@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_a_pool_shares_the_shadow_and_leaves_with_its_parent(run: Run, method: str) -> None:
    output = run.succeed(f"""
        import multiprocessing
        def work(text):
            print(text, flush=True)
            with open("log.txt", "a") as log: log.write(text)
        if __name__ == "__main__":
            discard()
            with multiprocessing.get_context("{method}").Pool(1) as pool:
                pool.apply(work, ["garbage"])
                assert Path("log.txt").read_text().endswith("garbage")
                sandbox.leave()
                pool.apply(work, ["real"])
    """)
    assert (output, run.texts()) == ("real\n", FILES | {"log.txt": "1\n2\nreal"})


@pytest.mark.integration
def test_a_fork_works_while_another_thread_writes(run: Run) -> None:
    """TensorBoard's thread writes while a loader starts its workers."""
    before = run.state()
    run.succeed("""
        def write():
            while True: open("log.txt", "w").close()
        discard()
        threading.Thread(target=write, daemon=True).start()
        for _ in range(20):
            if not (pid := os.fork()):
                (thread := threading.Thread(target=Path("made").touch)).start(); thread.join()
                os._exit(0)
            os.waitpid(pid, 0)
    """)
    assert run.state() == before


@pytest.mark.integration("fork")
@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_the_worker_hears_the_refusal_of_a_child(run: Run, method: str) -> None:
    outcome = run.execute(f"""
        import multiprocessing
        if __name__ == "__main__":
            enter()
            child = multiprocessing.get_context("{method}").Process(target=os.system, args=["touch made"])
            child.start(); child.join()
    """)
    assert (len(outcome.refusals), run.texts()) == (1, FILES)


@pytest.mark.integration("sends")
@pytest.mark.parametrize(
    ("setup", "reason"),
    [
        (
            "link = socket.create_connection(address); link.sendall(b'GET'); log = open('a', 'w+')",
            "",
        ),
        ("child = subprocess.Popen(['sleep', '1'], stdout=subprocess.PIPE)", ""),
        ("child = subprocess.Popen(['tee', 'copy'], stdin=subprocess.PIPE)", "of its own"),
        (
            "import multiprocessing; pool = multiprocessing.get_context('fork').Pool(1)",
            "of its own",
        ),
        (
            "in_thread(lambda: socket.create_connection(address).close(), idle)",
            "talks to 127.0.0.1",
        ),
        (
            "link = socket.create_connection(address); in_thread(lambda: link.send(b'1'), idle)",
            "talks to",
        ),
        ("in_thread(int, lambda ready: mlflow.work(idle, ready))", "uses MLflow"),
        (
            "import sqlite3; (db := sqlite3.connect('a.db')).execute('create table a (b)')",
            "database",
        ),
        (
            "import mmap; mapped = mmap.mmap((file := open('log.txt', 'r+')).fileno(), 0)",
            "has mapped",
        ),
    ],
    ids=["idle", "child", "pipe", "pool", "connects", "sends", "tracker", "database", "mapping"],
)
def test_an_obstacle_is_a_way_around_the_sandbox(
    run: Run, service: socket.socket, setup: str, reason: str
) -> None:
    output = run.succeed(
        address_of(service),
        library("mlflow", "def work(idle, ready): idle(ready)"),
        """
        def idle(ready): ready.set(); threading.Event().wait()
        def in_thread(first, then):
            ready = threading.Event()
            threading.Thread(target=lambda: (first(), then(ready)), daemon=True).start()
            ready.wait()
        sandbox.watch()
        """,
        setup,
        "import json; print(json.dumps(sandbox.obstacle()))",
    )
    named = json.loads(output)
    assert reason in str(obstacles.named(*named)) if reason else named is None
