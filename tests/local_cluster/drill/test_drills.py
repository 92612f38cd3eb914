"""``distroml drill`` as a user runs it, with real launchers, nodes and kills."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from distroml.common.host.process_tree import descendants_of, state_of

EXAMPLES = Path(__file__).parents[3] / "examples"
PROGRAM = Path(__file__).with_name("program.py")
TIMEOUT_S = 600
LONG_NAME = "a-temporary-directory-that-leaves-no-room-for-sockets"

pytestmark = pytest.mark.timeout(TIMEOUT_S)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """The user's folder. The drill's temporary files and logs go beside it."""
    for name in ("code", LONG_NAME):
        (tmp_path / name).mkdir()
    shutil.copy(PROGRAM, tmp_path / "code")
    return tmp_path / "code"


def until(holds: Callable[[], object], what: str) -> None:
    deadline_s = time.monotonic() + 120
    while not holds():
        assert time.monotonic() < deadline_s, f"waited in vain for {what}"
        time.sleep(0.05)


@contextmanager
def started(folder: Path, arguments: str) -> Iterator[subprocess.Popen[bytes]]:
    """Start a drill, and check afterwards that it has left no files."""
    before, temporary = set(folder.rglob("*")), folder.with_name(LONG_NAME)
    command = [sys.executable, "-m", "distroml.cli.main", "drill", "--json", "--logs=../logs"]
    # A node that read this setting would refuse to start.
    environ = {**os.environ, "TMPDIR": str(temporary), "DISTROML_CONFIG": str(folder / "none")}
    with subprocess.Popen(
        [*command, "--no-gpus", *shlex.split(arguments)],
        cwd=folder,
        env=environ,
        stdout=subprocess.PIPE,
    ) as process:
        try:
            yield process
        finally:
            process.kill()
    logs = "".join(log.read_text() for log in (folder.parent / "logs").glob("*.log"))
    places = re.findall(r"(?:data|token) in (/[^\s,]+)", logs)
    assert places
    assert not [place for place in places if Path(place).parent.exists()]
    assert not list(temporary.glob("distroml-*"))
    stored = {folder / "distroml-marks.toml"} if "--mark" in arguments else set()
    assert set(folder.rglob("*")) == before | stored


def drill(folder: Path, arguments: str) -> tuple[int, dict[str, Any]]:
    with started(folder, arguments) as process:
        output, _ = process.communicate(timeout=TIMEOUT_S)
    return process.returncode, json.loads(output)


@pytest.mark.integration("rank")
@pytest.mark.parametrize(
    "arguments",
    [
        "--steps 10 --workers 1 --on-restart resumes -- python -m program",
        "--steps 10 --lose-node -- torchrun --standalone --nproc-per-node 2 program.py resumes",
    ],
    ids=["rank", "node"],
)
def test_a_plain_script_loses_the_steps_since_its_save(folder: Path, arguments: str) -> None:
    code, report = drill(folder, arguments)
    assert (code, report["verdict"], report["same_weights"]) == (0, "recovered", True), report
    recovery = report["recovery"]
    assert (recovery["kind"], recovery["resume_step"], recovery["steps_lost"]) == (
        "from_save",
        3,
        2,
    )
    assert report["protection"]["loses"] == "steps_since_save"
    assert set(report["digests"]) == {"calm", "killed"}
    assert (report["patch"]["proved"], report["patch"]["applied"]) == (True, False), report
    assert (folder / "program.py").read_bytes() == PROGRAM.read_bytes()
    assert "loaded step 3" in (folder.parent / "logs/killed.log").read_text()


@pytest.mark.slow
def test_a_script_with_steps_resumes_from_memory(folder: Path) -> None:
    code, report = drill(folder, "--steps 10 --lose-node -- python program.py steps")
    assert (code, report["same_weights"], report["notes"]) == (0, True, []), report
    assert (report["recovery"]["kind"], report["recovery"]["steps_lost"]) == ("from_memory", 0)
    assert report["patch"] is None


LOOPS = """
import torch
import torch.distributed as dist

dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.Adam(model.parameters())
loader = torch.utils.data.DataLoader(torch.randn(8, 4), 2, shuffle=True)

def train(batch):
    optimizer.zero_grad()
    model(batch).square().mean().backward()
    optimizer.step()

"""


MARKED = """
for epoch in distroml.epochs(range(99)):
    for batch in distroml.batches(loader):
        train(batch)
    if epoch % 3 == 2:
        model.eval()
        torch.save(model.state_dict(), f"{dist.get_rank()}.pt")
        model.train()
"""


@pytest.mark.integration
def test_a_launchers_command_is_drilled_past_its_landmarks(folder: Path) -> None:
    (folder / "train.py").write_text(f"import distroml{LOOPS}{MARKED}")
    command = f"distroml-run --nproc-per-node 2 --state-dir {folder}/state --log-dir {folder}/logs train.py"
    code, report = drill(folder, f"-- {command}")
    assert (code, report["command"], report["steps"]) == (0, command, 20), report
    assert report["protection"]["plan"]["restore"] == "rollback"
    tried = report["tried"]
    assert [tried[name] for name in ("outer_round", "evaluation", "save", "first_step")] == [
        5,
        13,
        13,
        17,
    ]
    recoveries = [trial["recovery"] for trial in tried["trials"]]
    assert [(one["kind"], one["start"] == "warm") for one in recoveries] == [
        ("from_memory", True),
        ("from_memory", False),
    ]


@pytest.mark.slow
def test_further_steps_stop_before_a_file_outside_of_the_copy(folder: Path) -> None:
    (precious := folder.with_name("last.pt")).write_text("a real run's")
    loop = f"for step in range(99):\n train(torch.ones(4))\n if step == 14: torch.save(0, {str(precious)!r})"
    (folder / "train.py").write_text(LOOPS + loop)
    _, report = drill(folder, "-- distroml-run --no-standby --max-restarts 0 train.py")
    assert (report["verdict"], report["steps"]) == ("not_recovered", 10), report
    assert str(precious) in report["notes"][0]
    assert precious.read_text() == "a real run's"


@pytest.mark.slow
@pytest.mark.parametrize(
    "loop",
    [
        "epoch = 0\nwhile epoch < 9:\n for batch in loader: train(batch)\n epoch += 1",
        (
            "data = iter(loader)\nwhile True:\n try: batch = next(data)\n except StopIteration:\n"
            "  data = iter(loader)\n  batch = next(data)\n train(batch)"
        ),
    ],
    ids=["epochs", "iterator"],
)
def test_a_proved_patch_is_applied(folder: Path, loop: str) -> None:
    (folder / "train.py").write_text(LOOPS + loop)
    code, report = drill(folder, "--apply --steps 7 --kill-step 6 -- python train.py")
    assert (code, report["patch"]["proved"], report["patch"]["applied"]) == (6, True, True), report
    assert (folder / "train.py").read_text().count("distroml.") == 2
    assert (folder.parent / "logs/drill.patch").read_text() == report["patch"]["diff"]


@pytest.mark.slow
def test_stored_marks_protect_a_submitted_job_with_no_changed_line(folder: Path) -> None:
    source = f"{LOOPS}data = iter(loader)\nwhile (batch := next(data, None)) is not None or (data := iter(loader)):\n if batch is not None: train(batch)"
    (folder / "train.py").write_text(source)
    options = "--steps 8 --kill-step 7 --no-standby"
    code, report = drill(folder, f"--mark {options} -- torchrun train.py")
    assert (code, report["has_marks"], report["patch"]["applied"]) == (0, True, True), report
    assert (folder / "train.py").read_text() == source
    shutil.rmtree(folder.with_name("logs"))
    code, report = drill(
        folder, f"--lose-node --env DISTROML_SNAPSHOT_EVERY=1 {options} -- python train.py"
    )
    assert (code, report["recovery"]["kind"], report["patch"]) == (0, "from_memory", None), report


WORLD = """
import threading

class World:
    def __init__(self):
        self.lock, self.position = threading.Lock(), 0.0

    def move(self):
        self.position = self.position / 2 + 1
        return self.position
"""


@pytest.mark.slow
def test_a_librarys_objects_are_copied_if_that_proves_exact(folder: Path) -> None:
    (site := folder.with_name("site-packages")).mkdir()
    (site / "playground.py").write_text(WORLD)
    loop = "for step in range(99): train(torch.full((4,), world.move()))"
    (folder / "train.py").write_text(f"import playground{LOOPS}world = playground.World()\n{loop}")
    code, report = drill(
        folder, f"--mark --steps 6 --no-standby --env PYTHONPATH={site} -- distroml-run train.py"
    )
    assert (code, report["patch"]["packages"]) == (0, ["playground"]), report
    assert 'packages = ["playground"]' in (folder / "distroml-marks.toml").read_text()


@pytest.mark.slow
def test_a_patch_that_fails_its_proof_is_not_applied(folder: Path) -> None:
    source = f"{LOOPS}data = [(torch.randn(4) for _ in range(99))]\nfor epoch in range(9):\n for _ in loader: train(next(data[0]))"
    (folder / "train.py").write_text(source)
    _, report = drill(folder, "--apply --steps 7 --kill-step 6 -- python train.py")
    assert (report["patch"]["proved"], report["patch"]["applied"]) == (False, False), report
    assert "data" in report["patch"]["reason"]
    assert (folder / "train.py").read_text() == source


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "expected", "words"),
    [
        ("--seed 1 -- python program.py short unseeded", (6, "started_over"), "all steps"),
        ("-- python program.py resumes forgetful", (6, "inexact_resume"), "its own resume"),
        ("-- python program.py unseeded", (7, "not_repeatable"), "before the first step"),
        ("--env SAVE={}/save.pt -- python program.py resumes", (7, "inconclusive"), "relative"),
        ("-- python -c pass", (7, "inconclusive"), "without a step"),
        ("--time-limit 20s -- sleep 1000", (7, "program_failed"), "--time-limit"),
    ],
    ids=["short", "forgetful", "unseeded", "outside", "idle", "hanging"],
)
def test_a_programs_own_flaw_is_named(
    folder: Path, arguments: str, expected: tuple[int, str], words: str
) -> None:
    code, report = drill(folder, f"--steps 10 --workers 1 {arguments.format(folder.parent)}")
    assert (code, report["verdict"]) == expected, report
    assert words in report["explanation"]


@pytest.mark.slow
def test_a_program_that_misses_ignored_data_shows_its_last_lines(folder: Path) -> None:
    (folder / ".distromlignore").write_text("data.txt\n")
    (folder / "data.txt").touch()
    code, report = drill(folder, """-- python -c 'open("data.txt")'""")
    assert (code, report["verdict"], report["same_weights"]) == (7, "program_failed", None)
    assert any("FileNotFoundError" in line for line in report["last_lines"])
    assert any("left out" in note for note in report["notes"])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("example", "arguments"),
    [
        pytest.param("elastic.py", "--standby -- python", id="elastic"),
        pytest.param(
            "frameworks/train_lightning.py",
            "--kill-rank 1 -- python",
            marks=pytest.mark.frameworks,
            id="lightning",
        ),
        pytest.param(
            "frameworks/train_accelerate.py",
            "--lose-node -- accelerate launch",
            marks=pytest.mark.frameworks,
            id="accelerate",
        ),
    ],
)
def test_the_examples_recover_in_place(folder: Path, example: str, arguments: str) -> None:
    shutil.copy(EXAMPLES / example, folder / "train.py")
    code, report = drill(folder, f"--steps 10 {arguments} train.py")
    assert (code, report["same_weights"], report["notes"]) == (0, True, []), report
    assert (report["recovery"]["kind"], report["recovery"]["steps_lost"]) == ("in_place", 0)
    assert "killed.jsonl" not in (folder.parent / "logs/killed.log").read_text()


@pytest.mark.slow
@pytest.mark.frameworks
def test_a_large_model_is_drilled_with_the_live_snapshots_that_its_job_has(folder: Path) -> None:
    source = (EXAMPLES / "frameworks/train_accelerate.py").read_text()
    wider = source.replace("nn.ReLU()", "nn.Linear(64, 40_000), nn.Linear(40_000, 64)")
    assert wider != source
    (folder / "train.py").write_text(wider)
    code, report = drill(folder, "--steps 10 -- accelerate launch train.py")
    assert (code, report["same_weights"], report["notes"]) == (0, True, []), report
    assert (report["recovery"]["kind"], report["recovery"]["steps_lost"]) == ("in_place", 0)
    assert "copies all weights" not in (folder.parent / "logs/killed.log").read_text()


@pytest.mark.integration("SIGKILL")
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL], ids=lambda one: one.name)
def test_an_interrupted_drill_leaves_nothing(folder: Path, number: signal.Signals) -> None:
    sign = folder.with_name("running")
    with started(folder, f"-- sh -c 'setsid sleep 1000 & touch {sign}; wait'") as process:
        until(sign.exists, "the program to start")
        pids = descendants_of(process.pid)
        assert len(pids) > 3
        process.send_signal(number)
        assert process.wait(TIMEOUT_S) == (130 if number == signal.SIGINT else -number)
        until(lambda: all(state_of(pid) in ("", "Z") for pid in pids), "all its processes to end")


@pytest.mark.slow
def test_a_broken_installation_is_not_blamed_on_the_program(
    folder: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    breaks = "import sys\nif '--fd' in sys.argv: sys.modules['distroml.runtime.script.worker.entry'] = None"
    folder.with_name("sitecustomize.py").write_text(breaks)
    monkeypatch.setenv("PYTHONPATH", str(folder.parent))
    with started(folder, "-- python program.py") as process:
        assert process.wait(TIMEOUT_S) == 2
    assert "cannot start workers" in capfd.readouterr().err
    assert "ModuleNotFoundError" in (folder.parent / "logs/calm-forkserver.log").read_text()
