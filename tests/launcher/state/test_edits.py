"""Runs that continue from a kept state after the user has changed the script, its arguments or its ranks."""

import re
import shutil
from pathlib import Path
from textwrap import dedent

import pytest

from tests.launcher.state.conftest import results_in

pytestmark = pytest.mark.slow

TOP = """\
import argparse, hashlib, json, os, random, sys, time, torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler
import distroml

parser = argparse.ArgumentParser()
parser.add_argument("--rate", type=float, default=0.01)
args = parser.parse_args()
dist.init_process_group("gloo")
rank, world_size = dist.get_rank(), dist.get_world_size()
torch.manual_seed(rank)
began, token, is_main = time.time(), random.randrange(10**6), rank == 0
with open("config.json") as file:
    config = json.load(file)
SCALE = 2
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(model.parameters(), args.rate, momentum=0.5)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 3)
sampler = DistributedSampler(range(12), shuffle=False)
loader = DataLoader(range(12), sampler=sampler)
log = open("log.txt", "w") if is_main else None
count = 0

def say(text):
    sys.stdout.write(f"{text}\\n")

def update(batch, scale):
    global count
    if count == int(os.environ.get("FAIL", -1)):
        dist.barrier()
        raise ValueError("a bug")
    count += 1
    noise, group = torch.rand(1), optimizer.param_groups[0]
    optimizer.zero_grad()
    (scale * model(batch / 12 + noise).square().sum()).backward()
    optimizer.step()
    scheduler.step()
    say(f"update {count}: rank {rank} of {world_size} has {batch.item()} and draws {noise.item()}")
    say(f"settings {count}: {scale} {config['clip']} {group['momentum']} {group['initial_lr']}")
    if is_main:
        print(count, file=log, flush=True)

"""
LOOPS = {
    "marked": """
        def train(scale):
            for batch in distroml.batches(loader):
                update(batch, scale)

        for epoch in distroml.epochs(range(2)):
            train(SCALE)
    """,
    "steps": """
        def train(scale):
            for _, batch in distroml.steps(2 * len(loader), batches=loader):
                update(batch, scale)

        train(SCALE)
    """,
}
END = """
weights = b"".join(part.detach().numpy().tobytes() for part in model.parameters())
say(f"result {rank} {hashlib.sha256(weights).hexdigest()}")
dist.barrier()
"""


@pytest.fixture(params=LOOPS)
def job(request, launch, tmp_path):
    return Job(launch, tmp_path, TOP + dedent(LOOPS[request.param]) + END)


class Job:
    def __init__(self, launch, folder, script):
        self._launch, self.work, self.state = launch, folder / "work", folder / "state"
        self.work.mkdir()
        (self.work / "train.py").write_text(script)
        (self.work / "config.json").write_text('{"clip": 1.5}')

    def edit(self, *replacements, file="train.py"):
        text = (self.work / file).read_text()
        for old, new in zip(replacements[::2], replacements[1::2], strict=True):
            assert old in text
            text = text.replace(old, new)
        (self.work / file).write_text(text)

    def run(self, code, options="", arguments="", **variables):
        line = (
            f"--no-standby --max-restarts 0 --state-dir {self.state} {options} train.py {arguments}"
        )
        environment = {"DISTROML_SNAPSHOT_EVERY": "1", "OMP_NUM_THREADS": "1", **variables}
        run = self._launch(line, "", env=environment, cwd=self.work)
        run.exits(code)
        return run

    def is_refused(self, text, options="", arguments=""):
        """Check that the command ends with one message, and leaves the state and the log alone."""
        files = [*self.state.glob("states/*/*"), self.work / "log.txt"]
        before = [path.read_bytes() for path in files]
        run = self.run(1, f"{options} --max-restarts 3", arguments)
        assert run.err.count(text) == 1, run.err
        assert not re.search("Traceback|recovering", run.err), run.err
        assert [*self.state.glob("states/*/*"), self.work / "log.txt"] == files
        assert [path.read_bytes() for path in files] == before

    def logged(self):
        return [*map(int, (self.work / "log.txt").read_text().split())]


def test_a_fix_that_moves_and_renames_the_loop_continues_elsewhere_with_the_same_bits(job):
    job.run(1, FAIL="15")
    job.edit("import distroml\n", "import distroml\n\n\ncriterion = torch.nn.MSELoss()\n")
    job.edit("train(", "fit(", "model", "net", "update {count}", "fixed {count}")
    job.work = job.work.rename(job.work.with_name("moved"))
    first = job.run(1, FAIL="18")
    assert "train.py changed since the state of step 15" in first.err
    assert re.findall(r"fixed (\d+)", first.out) == ["16", "17", "18"]
    second = job.run(0)
    assert "changed" not in second.err
    job.state = job.state.with_name("unbroken")
    assert results_in(second.out) == results_in(job.run(0).out) != []


@pytest.mark.parametrize("job", ["marked"], indirect=True)
@pytest.mark.parametrize("has_log", [True, False], ids=["copied", "left-behind"])
def test_a_log_goes_on_in_another_folder_only_if_it_has_come_along(job, has_log):
    job.edit('open("log.txt", "w") if is_main else None', "None")
    job.edit("print(count, file=log, flush=True)", 'with open("log.txt", "a") as file: print(count, file=file)')  # fmt: skip
    job.run(1, FAIL="15")
    ignored = None if has_log else shutil.ignore_patterns("log.txt")
    job.work = shutil.copytree(job.work, job.work.with_name("other"), ignore=ignored)
    job.run(0)
    assert job.logged() == [*range(1 if has_log else 16, 25)]


def test_changed_values_are_refused_by_name_and_hold_once_confirmed(job):
    job.run(1, FAIL="15")
    job.edit("SCALE = 2", "SCALE = 3", "momentum=0.5", "momentum=0.25")
    job.edit("1.5", "2.5", file="config.json")
    # A single loop never reads the constant again, so its state has only the argument.
    scale = "scale" if "steps(" in (job.work / "train.py").read_text() else "SCALE"
    changes = "'config.clip' (1.5, now 2.5)", "'optimizer.momentum' (0.5, now 0.25)"
    names = ", ".join(sorted([f"'{scale}' (2, now 3)", *changes]))
    for _ in range(2):  # the same error twice would speak against the state
        job.is_refused(f"would override the new values: {names}")
    confirmed = job.run(1, "--accept-changes", "--rate 0.02", FAIL="17")
    assert "settings 16: 3 2.5 0.25 0.02" in confirmed.out
    assert re.search(r"new values hold: .*'optimizer.lr' \(0.01, now 0.02\)", confirmed.err)
    assert "new schedule, the rate of optimizer is 2e-07, not 1e-07," in confirmed.err
    assert "settings 18: 3 2.5 0.25 0.02" in job.run(0, arguments="--rate 0.02").out
    assert job.logged() == [*range(1, 25)]


def test_a_script_without_the_loop_or_the_model_of_the_state_does_not_start_over(job):
    job.run(1, FAIL="15")
    script = (job.work / "train.py").read_text()
    job.edit("Linear(1, 1)", "Linear(1, 2)")
    job.is_refused("has changed its shape", "--accept-changes")
    other = "for _ in distroml.steps(24):\n    update(torch.ones(1), 1)\n"
    (job.work / "train.py").write_text(script.replace("def train(", other + "def train("))
    job.is_refused("is from another loop")
    if "epochs(" in script:
        (job.work / "train.py").write_text(script.replace("distroml.batches(loader)", "loader"))
        job.is_refused("its epoch has ended without the loop")


def test_more_ranks_go_on_in_the_data_with_their_own_values_and_random_numbers(job):
    job.run(1, FAIL="16")
    if "steps(" in (job.work / "train.py").read_text():
        job.is_refused("is beyond the last step", "--nproc-per-node 2 --accept-changes")
        job.edit("2 * len(loader)", "20")
    run = job.run(0, "--nproc-per-node 2 --accept-changes")
    assert "is of 1 rank, so the result will differ" in run.err
    steps = re.findall(r"update \d+: rank (\d) of 2 has (\d+) and draws (\S+)", run.out)
    assert sorted((int(item), int(rank)) for rank, item, _ in steps)[:8] == [
        (item, item % 2) for item in range(4, 12)
    ]
    assert len({draw for *_, draw in steps}) == len(steps) == 8
    assert job.logged() == [*range(1, 21)]


@pytest.mark.parametrize("job", ["marked"], indirect=True)
def test_ranks_with_different_weights_are_not_taken_for_replicas(job):
    job.edit("torch.nn.parallel.DistributedDataParallel(", "(")
    job.run(1, "--nproc-per-node 2", FAIL="3")
    job.is_refused(
        "cannot continue on 1 rank: its ranks differ in their weights", "--accept-changes"
    )


@pytest.mark.parametrize("job", ["marked"], indirect=True)
def test_a_restart_from_memory_follows_an_edit_and_keeps_the_values_of_the_run(job, launch):
    edit = """
        with open("train.py") as file:
            text = file.read()
        text = "\\n\\n" + text.replace("SCALE = " + "2", "SCALE = 3").replace("settings" + " ", "new ")
        os.system(f"cat > train.py <<'END'\\n{text}\\nEND")
        os.environ.get("TORCHELASTIC_RESTART_COUNT") == "0" and os.kill(os.getpid(), 9)
    """
    job.edit('        raise ValueError("a bug")\n', edit.lstrip("\n").rstrip(" "))
    environment = {"DISTROML_SNAPSHOT_EVERY": "1", "FAIL": "15"}
    run = launch("--no-standby train.py", "", env=environment, cwd=job.work)
    run.exits(0)
    assert "train.py changed since the state of step 15 in memory" in run.err
    assert "the run began with others: 'SCALE' (2, now 3)" in run.err
    assert "new 16: 2 " in run.out
    assert job.logged() == [*range(1, 25)]


@pytest.mark.frameworks
def test_a_framework_continues_after_an_edit_once_its_new_values_are_confirmed(launch, tmp_path):
    programs = Path(__file__).with_name("frameworks")
    job = Job(launch, tmp_path, (programs / "with_accelerate.py").read_text())
    shutil.copy(programs / "habits.py", job.work)
    options = "--in-place --nproc-per-node 2"
    job.run(1, options, FAIL="12")
    job.edit("import os\n", "import os\nimport sys\n", "lr=0.05", "lr=0.025")
    job.edit("finished(model)", "print('rate', optimizer.param_groups[0]['lr'])\nfinished(model)")
    job.is_refused("'optimizer.lr' (0.05, now 0.025)", options)
    run = job.run(0, f"{options} --accept-changes")
    assert "update 3." not in run.out
    assert "rate 0.025" in run.out
    assert job.logged() == [*range(1, 25)]


@pytest.mark.frameworks
@pytest.mark.timeout(600)
def test_a_trainer_is_extended_but_keeps_its_place_in_the_epoch(launch, tmp_path):
    programs = Path(__file__).with_name("frameworks")
    job = Job(launch, tmp_path, (programs / "with_trainer.py").read_text())
    shutil.copy(programs / "habits.py", job.work)
    options = "--in-place --accept-changes"
    job.run(1, options, FAIL="7")
    job.edit("batch_size=2", "batch_size=4")
    job.is_refused("of an epoch that now has only 8", options)
    job.edit("batch_size=4", "batch_size=2", "accumulation_steps=2", "accumulation_steps=4")
    job.is_refused("depends on gradient_accumulation_steps", options)
    job.edit("accumulation_steps=4", "accumulation_steps=2", "epochs=3", "epochs=4")
    assert "with the new schedule" in job.run(0, options).err
    assert job.logged() == [*range(1, 33)]
