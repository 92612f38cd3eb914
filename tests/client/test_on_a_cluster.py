"""Scripts, functions and sweeps from the command line and from Python, on a real node."""

from __future__ import annotations

import asyncio
import math
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import distroml
from distroml.cli.main import run
from distroml.client import Client
from distroml.errors import InvalidSpec, NotFound
from distroml.local_cluster import LocalCluster
from distroml.sdk.jobs import call
from tests.cli.conftest import finish, program
from tests.client.projects import write
from tests.warm.client import warm

pytestmark = pytest.mark.integration

WAIT_S = 120
FILES = {
    "src/helper.py": "def double(x): return 2 * x",
    "waits.py": "import time; print('waiting'); time.sleep(600)",
    "train.py": """
        import argparse, os, pathlib, distroml
        parser = argparse.ArgumentParser()
        parser.add_argument("--lr", type=float)
        lr = parser.parse_args().lr
        for step in (1, 2):
            distroml.log(loss=lr / step, step=step)
        if os.environ["RANK"] == "0":
            os.mkdir("out")
            pathlib.Path("out/é #1%.txt").write_text(str(lr))
            os.symlink("é #1%.txt", "out/last")
        print("rank", os.environ["RANK"], "of", os.environ["WORLD_SIZE"])
        """,
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    nodes = LocalCluster(tmp_path_factory.mktemp("nodes"), **warm(nodes=1, slots=2))
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        yield runner.run(nodes.__aenter__())
        runner.run(nodes.__aexit__())


@pytest.fixture(autouse=True)
def _in_a_project(cluster: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DISTROML_URL", ",".join(cluster.urls))
    monkeypatch.setenv("PYTHONPATH", str(Path(distroml.__file__).parent.parent))
    monkeypatch.chdir(write(tmp_path, texts=FILES))


def exit_code_of(line: str) -> int:
    return run(line.split())


def test_a_command_is_followed_to_its_end_and_its_files_are_fetched(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert exit_code_of("submit --name one -- torchrun --nproc-per-node 2 train.py --lr 0.5") == 0
    out, err = capsys.readouterr()
    assert {"[0] rank 0 of 2", "[1] rank 1 of 2"} <= set(out.splitlines())
    unwrapped = err.replace("\n  ", " ")
    assert unwrapped.splitlines()[-1].startswith("COMPLETED")
    assert exit_code_of("files one get out/last -o -") == 0
    assert capsys.readouterr().out == "0.5"
    assert exit_code_of("files one") == exit_code_of("job one") == 0
    out = capsys.readouterr().out
    assert "out/last -> é #1%.txt" in out
    assert "python train.py --lr 0.5" in out
    lines = ("./out/", "out", "out --force", "out/last -o new/", "nothing")
    assert [exit_code_of(f"files one get {line}") for line in lines] == [0, 2, 0, 0, 3]
    assert Path("out/last").read_text() == Path("new/last").read_text() == "0.5"


@pytest.mark.slow
def test_commit_and_changes_of_a_job_are_found_later(capsys: pytest.CaptureFixture[str]) -> None:
    git = ["git", "-c", "user.name=a", "-c", "user.email=a@example.org"]
    for words in ("init -q", "add .", "commit -qm first"):
        subprocess.run([*git, *words.split()], check=True)
    commit = subprocess.check_output([*git, "rev-parse", "HEAD"], text=True).strip()
    Path("waits.py").write_text("edited\n")
    with Client() as client:
        code = client.upload_code(".")
    assert (
        run(["submit", "--code", code, "--", "sh", "-c", "git rev-parse HEAD; git diff HEAD"]) == 0
    )
    assert {f"[0] {commit}", "[0] +edited"} <= set(capsys.readouterr().out.splitlines())


def test_a_command_that_fails_exits_with_1_and_says_why(capsys: pytest.CaptureFixture[str]) -> None:
    assert exit_code_of("submit --max-restarts 0 -- python -c 1/0") == 1
    err = capsys.readouterr().err
    assert "\nFAILED: " in err
    assert "\ndistroml: cause: rank 0 on host a raised ZeroDivisionError" in err


def test_ctrl_c_leaves_the_job_running_until_it_is_stopped() -> None:
    process = program("submit", "--", "python", "waits.py")
    job = distroml.Job(process.stdout.readline().split()[2])
    assert "[0] waiting\n" in process.stdout
    process.send_signal(signal.SIGINT)
    assert f"distroml stop {job.id}" in finish(process).err
    with pytest.raises(TimeoutError):
        job.result(timeout=0)
    job.stop()
    with pytest.raises(distroml.JobFailed, match="STOPPED"):
        job.result(WAIT_S)


async def test_a_script_from_inside_an_event_loop() -> None:
    job = distroml.submit("train.py", "--lr", 0.5, workers=2)
    assert (await job)["loss"] == 0.25
    assert job.metrics("loss") == {1: 0.5, 2: 0.25}
    assert "rank 1 of 2" in job.logs(rank=1).splitlines()
    assert job.files() == ["out/last", "out/é #1%.txt"]
    assert job.download("out/last").read_text() == "0.5"
    assert job.id in job._repr_html_()
    with pytest.raises(NotFound, match=r"it has: .*loss"):
        job.metrics("los")
    job.stop()
    assert (job.cancel(), job.wait(0)) == (False, "COMPLETED")


def test_a_function_without_a_file_from_a_machine_without_torch() -> None:
    cell = """if True:
        import os, sys
        sys.modules.update(torch=None, numpy=None, safetensors=None)
        sys.path.append("src")
        import distroml, helper
        from distroml import log
        offset = 1
        def train(x):
            log(x=x)
            return helper.double(x) + offset, os.environ["RANK"]
        print(distroml.submit(train, x=20, workers=2, keep=["out"], quiet=True).result())
    """
    done = subprocess.run(
        [sys.executable, "-c", cell], capture_output=True, text=True, timeout=WAIT_S
    )
    assert (done.stdout, done.stderr) == ("(41, '0')\n", "")


class Diverged(Exception):
    pass


def diverges_on_rank_1() -> None:
    if os.environ["RANK"] == "1":
        raise Diverged(os.environ["TORCHELASTIC_RESTART_COUNT"])
    threading.Event().wait(WAIT_S)


def test_the_last_exception_comes_back_with_its_traceback() -> None:
    with pytest.raises(Diverged, match="1") as raised:
        distroml.submit(diverges_on_rank_1, workers=2, max_restarts=1, code=None).result(WAIT_S)
    assert "in diverges_on_rank_1" in str(raised.value.__cause__)


def test_an_exception_does_not_carry_a_secret_out(cluster: LocalCluster) -> None:
    for node in cluster.nodes.values():
        (write(node.data_dir / "secrets", texts={"TOKEN": "open-sesame"}) / "TOKEN").chmod(0o600)
    job = distroml.submit(lambda: int(os.environ["TOKEN"]), secrets=["TOKEN"], max_restarts=0)
    with pytest.raises(distroml.JobFailed, match="invalid literal") as raised:
        job.result(WAIT_S)
    assert "open-sesame" not in str(raised.value)


def test_a_result_that_cannot_come_back_says_what_to_do() -> None:
    with pytest.raises(distroml.JobFailed, match="Return plain values"):
        distroml.submit(lambda: threading.Lock()).result(WAIT_S)


def test_another_version_of_python_says_what_to_do(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(call, "python_version", lambda: "3.99")
    with pytest.raises(distroml.JobFailed, match=r"from Python 3\.99.*submit that as a script"):
        distroml.submit(lambda: 1).result(WAIT_S)


@pytest.mark.parametrize(
    ("target", "keywords", "told"),
    [
        ("train.py", {"worker": 2}, "perhaps workers"),
        ("trian.py", {}, "perhaps train.py"),
        (0.5, {}, "without calling it"),
        (lambda lr: 0, {"rate": 1}, "cannot be called with"),
        (lambda workers=1: 0, {"workers": 2}, "functools.partial"),
        (lambda lock: 0, {"lock": threading.Lock()}, "inside the function"),
        (lambda: 0, {"on_restart": "--resume"}, "for scripts"),
    ],
)
def test_mistakes_are_told_at_once(target: Any, keywords: dict[str, Any], told: str) -> None:
    with pytest.raises(InvalidSpec, match=told):
        distroml.submit(target, **keywords)


def test_a_sweep_of_a_script_compares_its_last_loss() -> None:
    best = distroml.sweep("train.py", {"lr": [1, 3]}, at_once=2, best_is="max")
    assert (best.params, [trial.value for trial in best.trials]) == ({"lr": 3}, [0.5, 1.5])


class Counting:
    """A study whose trial is the number of values that it was told."""

    def __init__(self) -> None:
        self.told: list[float] = []

    def ask(self) -> int:
        return len(self.told)

    def tell(self, trial: int, value: float) -> None:
        self.told.append(value)


def test_a_study_is_told_each_value_before_it_is_asked_again_and_failures_too() -> None:
    study = Counting()
    best = distroml.sweep(
        lambda x: 1 / x, lambda trial: {"x": trial}, study=study, trials=3, max_restarts=0
    )
    assert study.told == pytest.approx([math.nan, 1, 0.5], nan_ok=True)
    assert best.params == {"x": 2}
    assert isinstance(best.trials[0].error, ZeroDivisionError)


def test_a_sweep_that_is_interrupted_cancels_its_jobs() -> None:
    asked = []

    def space(trial: int) -> dict[str, int]:
        if asked:
            raise KeyboardInterrupt
        asked.append(trial)
        return {}

    with pytest.raises(KeyboardInterrupt):
        distroml.sweep("waits.py", space, study=Counting(), trials=2, at_once=2)
    with Client() as client:
        assert [job["status"] for job in client.jobs(name="waits-0")["jobs"]] == ["CANCELLED"]
