"""Under real launchers, a restart destroys no save, and a run grows right after one."""

import pickle
import re

import pytest

from tests.launcher.launches import until
from tests.launcher.rendezvous.copies import kill_tree

pytestmark = pytest.mark.integration

SAVES_SLOWLY = """
    import pickle
    os.chdir(sys.argv[1])
    step = pickle.loads(Path("last.pt").read_bytes()) if "--resume" in sys.argv else 0
    say(f"{os.environ['WORLD_SIZE']} ranks begin at {step}")
    while not os.path.exists("finish"):
        time.sleep(1)
        step += 1
        if rank == 0 and os.path.exists("holds"):
            say("holds")
        elif rank == 0:
            with open("last.pt", "wb") as file:
                time.sleep(0.3)
                pickle.dump(step, file)
            say(f"saved {step}")
"""


def test_the_terminal_says_where_the_saves_of_a_script_that_started_over_are(launch):
    script = """
        import argparse, pickle
        parser = argparse.ArgumentParser()
        parser.add_argument("--resume", action="store_true")
        parser.parse_args()
        Path("last.pt").write_bytes(pickle.dumps(attempt()))
        attempt() or os.kill(os.getpid(), signal.SIGKILL)
    """
    run = launch("--log-dir logs --redirects 3 script.py", script)
    run.exits(0)
    (kept,) = re.findall(r"is kept in (\S+)\. .* --on-restart=--resume ", run.err)
    assert pickle.loads((run.folder / kept / "last.pt").read_bytes()) == 0


@pytest.fixture
def host(launch, port, tmp_path):
    (shared := tmp_path / "shared").mkdir()

    def start(nodes):
        options = (
            f"--rdzv-backend c10d --rdzv-endpoint 127.0.0.1:{port} --rdzv-conf last_call_timeout=1"
        )
        line = (
            f"--nnodes {nodes} {options} --max-restarts 1 --on-restart=--resume script.py {shared}"
        )
        return launch(line, SAVES_SLOWLY, env={"XDG_CACHE_HOME": str(tmp_path)})

    start.shared = shared
    return start


@pytest.mark.slow
def test_a_late_host_joins_right_after_a_save_and_no_restart_is_used(host):
    first = host("1:2")
    first.prints("saved 2")
    late = host("1:2")
    late.prints("2 ranks begin at")
    first.prints("2 ranks begin at")
    last_saved, resumed = re.search(r"saved (\d+)\n2 ranks begin at (\d+)", first.out).groups()
    assert last_saved == resumed
    until(lambda: "distroml-run: the run grows from 1 to 2 hosts" in first.err)
    with first.client() as client:
        assert client.jobs()["jobs"][0]["restarts"] == 0
    (host.shared / "finish").touch()
    first.exits(0), late.exits(0)
    assert "kept in" not in first.err + late.err


@pytest.mark.slow
def test_a_spare_that_saw_no_save_being_written_is_told_to_resume(host):
    hosts = [host("2") for _ in range(3)]
    writer = until(lambda: next((one for one in hosts if "saved 1" in one.out), None))
    until(lambda: all("can lose any one host" in one.err for one in hosts if one is not writer))
    (host.shared / "holds").touch()
    writer.prints("holds")
    kill_tree(writer.process.pid)
    (spare,) = (one for one in hosts if not one.out)
    spare.prints("2 ranks begin at")
    assert "begin at 0" not in spare.out


def test_a_script_that_is_told_to_resume_before_its_first_save_starts_again_without(launch):
    script = """
        if "--resume" in sys.argv: open("last.pt")
        Path("initial_weights.pt").write_text("0")
        attempt() or os.kill(os.getpid(), signal.SIGKILL)
    """
    run = launch("--on-restart=--resume script.py", script)
    run.exits(0)
    assert "has no save yet" in run.story
