"""A rank that enters the sandbox in the middle of its work leaves no trace of it in what it had open."""

import json

import pytest

from distroml.runtime.script.inside.injected import line
from tests.runtime.script.inside.injected.standby.sandbox.scripts import FILES, Run

pytestmark = pytest.mark.integration


def test_open_files_and_streams_are_muted_each_time(run: Run) -> None:
    log = run.top / "job.log"
    identities = []
    for path in (run.top / line.HELD_OUTPUT, run.top / line.HELD_ERRORS, log):
        path.touch()
        identities.append([path.stat().st_dev, path.stat().st_ino])
    orders = {"log": str(log), "identities": identities[:2]}
    (run.program / line.STREAMS).write_text(json.dumps(orders))
    output = run.succeed(
        """
        import builtins, ctypes, io
        files = [open("log.txt", "a"), open("table.csv", "w+"), sys.stdout]
        opener = threading.Thread(target=lambda: files.append(open("thread.log", "w")))
        opener.start(); opener.join()
        functions = lambda: (builtins.open, io.open, os.stat, len(os.supports_fd), os.listdir("/proc/self/fd"))
        before = functions()
        for step in "ab":
            for file in files: file.write(step)
            listener = threading.Thread(target=discard)
            listener.start(); listener.join()
            for file in files: file.write("garbage"); file.flush(); os.fsync(file.fileno()); file.write("more")
            os.write(1, b"garbage"); ctypes.CDLL(None).printf(b"garbage"); subprocess.run(["echo", "garbage"])
            sandbox.leave()
        assert functions() == before and files[1].tell() == 2
        """,
        **{line.LAUNCHER: str(run.top / "launcher")},
    )
    assert output == log.read_text() == "ab"
    assert run.texts() == FILES | {"log.txt": "1\n2\nab", "table.csv": "ab", "thread.log": "ab"}


def test_a_log_that_a_discarded_step_opens_continues_in_its_real_file(run: Run) -> None:
    run.succeed("""
        earlier = open("earlier.log", "w")
        discard()
        os.mkdir("eval"); earlier.close()
        files = [open("log.txt", "w"), open("eval/log.txt", "a")]
        for file in files: file.write("garbage")
        sandbox.leave()
        for file in files: file.write("real")
    """)
    assert run.texts() == FILES | {
        "log.txt": "1\n2\nreal",
        "eval/log.txt": "real",
        "earlier.log": "",
    }


@pytest.mark.integration("thread")
@pytest.mark.parametrize(
    "start",
    ["threading.Thread(target=save).start()", "pool.submit(save)", "tasks.put(save)"],
    ids=["thread", "executor", "queue"],
)
def test_a_save_in_the_background_ends_inside_the_sandbox(run: Run, start: str) -> None:
    before = run.state()
    run.succeed(
        """
        import queue, time
        from concurrent.futures import ThreadPoolExecutor
        (pool := ThreadPoolExecutor(1)).submit(int).result()
        def save():
            sum(range(10**7))
            Path("out/checkpoint-8/model.pt").write_text("garbage")
        def serve():
            while True: tasks.get()(); tasks.task_done()
        tasks = queue.Queue()
        threading.Thread(target=serve, daemon=True).start()
        while not tasks.not_empty._waiters: time.sleep(0.001)
        discard()
        """,
        start,
        "sandbox.leave(); tasks.join()",
    )
    assert run.state() == before


def test_the_unseen_output_of_a_rehearsal_is_bounded_and_keeps_its_traceback(run: Run) -> None:
    outcome = run.execute(
        "enter()\nfor _ in range(40): print('x' * 10**5, file=sys.stderr)\n1 / 0", is_held=True
    )
    assert len(outcome.errors) < 2**21
    assert "ZeroDivisionError" in outcome.errors


def test_a_thread_that_only_waits_does_not_keep_a_rank_inside(run: Run) -> None:
    run.succeed("""
        discard()
        threading.Thread(target=lambda: os.read(os.pipe()[0], 1), daemon=True).start()
        sandbox.leave()
    """)


def test_functions_that_a_script_has_bound_still_pickle(run: Run) -> None:
    run.succeed("""
        import pickle
        sys.modules["cv2"] = cv2 = type(sys)("cv2"); exec("def imread(filename): pass", vars(cv2))
        bound = [cv2.imread, os.remove, open]
        sandbox.watch(); discard()
        bound += [cv2.imread, os.remove, open]
        sandbox.leave()
        assert pickle.loads(pickle.dumps(bound)) == [cv2.imread, os.remove, open] * 2
    """)
