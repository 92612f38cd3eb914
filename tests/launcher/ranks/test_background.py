"""What becomes of the processes that a rank leaves running."""

import sys

import pytest

from distroml.common.host.process_tree import state_of
from tests.launcher.launches import OURS, TORCHRUN, until

pytestmark = pytest.mark.integration

UPLOAD = """
import os, signal, subprocess, sys, time

def upload(name):
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    open(f"{name}.ready", "w").close()
    while not os.path.exists("go"): time.sleep(0.02)
    import late_module
    with open(f"{name}.part", "w") as file: file.write(name)
    os.replace(f"{name}.part", f"{name}.txt")
    subprocess.run([sys.executable, "-c", f"print('{name} is uploaded\\\\n', end='')"], check=True)

if __name__ == "__main__":
    upload(sys.argv[1])
"""
WAYS = ("session", "plain", "nohup", "bare", "fork")
LEAVES_UPLOADS = f"""
    if rank == 0:
        Path("upload.py").write_text({UPLOAD!r})
        Path("late_module.py").touch()
        from upload import upload
        command = [sys.executable, "upload.py"]
        subprocess.Popen([*command, "session"], start_new_session=True)
        subprocess.Popen([*command, "plain"])
        subprocess.Popen([*command, "bare"], env={{}})
        os.system(f"nohup {{sys.executable}} upload.py nohup &")
        if not os.fork():
            if not os.fork():
                upload("fork")
            os._exit(0)
        os.wait()
        for way in {WAYS}:
            wait_for(f"{{way}}.ready")
        Path("pid").write_text(str(os.getpid()))
        os.rename("pid", "first")
    else:
        wait_for("first")
        while os.path.exists(f"/proc/{{Path('first').read_text()}}"): time.sleep(0.02)
"""


@pytest.mark.integration("python")
@pytest.mark.parametrize(
    ("by", "script"),
    [
        (OURS, "script.py"),
        (OURS, f"--no-python sh -c '{sys.executable} script.py; true'"),
        (TORCHRUN, "script.py"),
    ],
    ids=["python", "shell", "torchrun"],
)
def test_they_outlive_a_successful_run_and_nothing_of_ours_does(launch, by, script):
    run = launch(f"--standalone --nproc-per-node 2 {script}", LEAVES_UPLOADS, by=by)
    run.exits(0)
    assert len(run.processes()) == len(WAYS) - 1, "all but the one without an environment"
    errors = run.err
    (run.folder / "go").touch()
    until(lambda: not run.leftovers() and "bare" in run.out)
    assert sorted(run.out.splitlines()) == sorted(f"{way} is uploaded" for way in WAYS)
    assert run.err == errors


@pytest.mark.integration("restart")
@pytest.mark.parametrize("restarts", [1, 0], ids=["restart", "end"])
def test_those_of_a_finished_rank_are_killed_if_another_rank_fails(launch, restarts):
    script = """
        if attempt() == 0 and rank == 0:
            child = subprocess.Popen(["sleep", "600"], start_new_session=True, env={})
            Path("pids").write_text(f"{os.getpid()} {child.pid}")
            os.rename("pids", "first")
            sys.exit()
        wait_for("first")
        first, child = Path("first").read_text().split()
        if attempt() == 0:
            while not list(Path(os.environ["DISTROML_LAUNCHER"]).glob("finished-*")): time.sleep(0.02)
            os.kill(os.getpid(), signal.SIGKILL)
        say(bool(subprocess.run(["cat", f"/proc/{child}/cmdline"], capture_output=True).stdout))
    """
    run = launch(f"--nproc-per-node 2 --max-restarts {restarts} script.py", script)
    run.exits(0 if restarts else 1)
    assert run.out.split() == ["False", "False"] * restarts
    assert state_of(int((run.folder / "first").read_text().split()[1])) in ("", "Z")
    assert not run.leftovers()
