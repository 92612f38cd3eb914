"""Real runs whose loops are marked by the project's file, in a script and in an installed package."""

import re

import pytest

from distroml.runtime.script.inside.fronts.loops.stored import file
from tests.launcher.launches import OURS, TORCHRUN, until
from tests.runtime.script.inside.fronts.loops.stored.marks import marks_in

pytestmark = pytest.mark.timeout(400)

COACH = '''
import torch

class Repeated:
    def __init__(self, once):
        self.once = once

    def __iter__(self):
        while True:
            yield from self.once

class Lasting(torch.utils.data.DataLoader):
    """Keeps its workers from epoch to epoch, in one endless iterator."""

    def __init__(self, *arguments, **named):
        super().__init__(*arguments, **named)
        vars(self)["batch_sampler"] = Repeated(self.batch_sampler)
        self.stream = super().__iter__()

    def __iter__(self):
        for _ in range(len(self.batch_sampler.once)):
            yield next(self.stream)

class Coach:
    def __init__(self, model, loader, validation, on_event):
        self.model, self.loader, self.validation, self.on_event = model, loader, validation, on_event
        self.optimizer, self.step, self.losses = torch.optim.Adam(model.parameters()), 0, []

    def fit(self):
        self.running = self.events()
        for event in self.running:
            self.on_event(event)

    def events(self):
        while self.step < 12:  # epochs
            for batch in self.loader:  # batches
                self.on_event(f"step {self.step}")
                self.model(batch).square().mean().backward()
                self.optimizer.step()
                self.optimizer.zero_grad()
                self.step += 1
            self.on_event(f"evaluation {self.step}")
            self.losses += [batch.sum().item() for batch in self.validation]
        yield "end"
'''
SCRIPT = """
import gc, os, signal, sys, torch
import coach

class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return 8

    def __getitem__(self, index):
        return torch.rand(4) + index

def on_event(event):
    start = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
    if os.environ["RANK"] == "0":
        if sys.argv[1:][start : start + 1] == [event]:
            os.kill(os.getpid(), signal.SIGKILL)
        os.write(1, f"{event}\\n".encode())

torch.multiprocessing.set_start_method("fork")
torch.distributed.init_process_group("gloo")
torch.manual_seed(int(os.environ["RANK"]))
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
loaders = [coach.Lasting(Samples(), 2, shuffle=True, num_workers=workers) for workers in (1, 0)]
trainer = coach.Coach(model, *loaders, on_event)
trainer.fit()
on_event(f"result {model.module.weight.tolist()} {trainer.losses}")
torch.distributed.barrier()
del model, trainer
gc.collect()
torch.distributed.destroy_process_group()
"""
ALONE = """
import sys, traceback

def fail():
    for step in range(3):  # batches
        print(sys.path[0], sys.argv, __file__, __spec__, __name__, type(__loader__).__name__, sorted(globals()))
        1 / step

fail()
"""


def project(folder, *, library=COACH, has_marks=True):
    """Make a project and its installed package, and return the options of ``launch`` for it."""
    (site := folder / "site-packages").mkdir(parents=True)
    (site / "coach.py").write_text(library)
    (code := folder / "code").mkdir()
    (code / "train.py").write_text(SCRIPT)
    if has_marks:
        (code / file.NAME).write_text(file.text_of(marks_in(COACH, module="coach")))
    return {"cwd": code, "env": {"PYTHONPATH": str(site), "DISTROML_SNAPSHOT_EVERY": "1"}}


def finished(*launches):
    for one in launches:
        one.exits(0)
    return "".join(one.out for one in launches).splitlines()


@pytest.mark.integration
def test_a_packages_loop_resumes_with_torchruns_bits(launch, tmp_path):
    options = project(tmp_path / "project")
    expected = finished(
        launch("--standalone --nproc-per-node 2 train.py", "", by=TORCHRUN, **options)
    )
    kills = "'step 4' 'evaluation 8' 'step 10'"
    one = launch(f"--nproc-per-node 2 --no-standby train.py {kills}", "", **options)
    assert finished(one) == expected, one.err
    assert one.err.count("comes from memory") == 3
    assert "differs" not in one.err
    assert (tmp_path / "project/site-packages/coach.py").read_text() == COACH


@pytest.mark.slow
def test_the_marks_apply_where_a_program_calls_torchrun(launch, tmp_path):
    options = project(tmp_path / "project")
    options["env"]["DISTROML_TORCHRUN"] = "1"
    one = launch("--standalone --nproc-per-node 2 train.py 'step 6'", "", by=TORCHRUN, **options)
    assert finished(one).count("step 5") == 1
    assert "the state of step 6 comes from memory" in one.err


@pytest.mark.slow
def test_an_upgrade_is_named_and_the_run_goes_on_unmarked(launch, tmp_path):
    options = project(tmp_path / "project", library=COACH.replace("square()", "abs()"))
    one = launch("--nproc-per-node 2 --no-standby train.py 'step 6'", "", **options)
    assert finished(one).count("step 5") == 2
    assert "Coach.events() of coach has changed since the drill" in one.err


STOPS = """
import os, signal, time, torch
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
open("steps.txt", "w").write("steps")
for step in range(6):  # batches
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    open("last.txt", "w").write(str(step))
    assert open("last.txt").read() == str(step)
    open("steps.txt", "a").write(f" {step}")
    if step == 3 and "STOP" in os.environ:
        raise SystemExit(3)
"""


@pytest.mark.integration
def test_a_saved_state_waits_for_new_marks_after_an_edit(launch, tmp_path):
    """Its script also leaves the closing of its files to Python, which must lose nothing."""

    def run(source, marked, code, **variables):
        (tmp_path / "stops.py").write_text(source)
        (tmp_path / file.NAME).write_text(file.text_of(marks_in(marked, file="stops.py")))
        variables["DISTROML_SNAPSHOT_EVERY"] = "1"
        one = launch(
            "--no-standby --state-dir state --accept-changes stops.py",
            "",
            cwd=tmp_path,
            env=variables,
        )
        one.exits(code)
        return one.err

    longer = STOPS.replace("range(6)", "range(8)")
    run(STOPS, STOPS, 1, STOP="1")
    assert "the saved state needs the marks" in run(longer, STOPS, 1)
    assert (tmp_path / "steps.txt").read_text() == "steps 0 1 2 3"
    assert "the state of step 3 comes from" in run(longer, longer, 0)
    assert (tmp_path / "steps.txt").read_text() == "steps 0 1 2 3 4 5 6 7"


@pytest.mark.slow
@pytest.mark.parametrize("difference", ["file", "release"])
def test_hosts_that_differ_are_all_marked_or_all_unmarked(launch, tmp_path, port, difference):
    other = (
        {"has_marks": False}
        if difference == "file"
        else {"library": COACH.replace('"end"', '"over"')}
    )
    hosts = project(tmp_path / "a"), project(tmp_path / "b", **other)
    line = f"--nnodes 2 --master-addr 127.0.0.1 --master-port {port} --insecure --no-standby --node-rank"
    launches = [launch(f"{line} {rank} train.py", "", **host) for rank, host in enumerate(hosts)]
    assert finished(*launches)[-1].startswith("result")
    assert difference == "file" or "is not the same on all hosts" in launches[0].err


@pytest.mark.integration("file")
@pytest.mark.parametrize("program", ["alone.py", "-m alone"], ids=["file", "module"])
def test_a_marked_script_sees_and_prints_what_python_alone_gives_it(launch, tmp_path, program):
    (tmp_path / "alone.py").write_text(ALONE)
    marks = file.text_of(marks_in(ALONE, file="alone.py"))

    def seen(by):
        one = launch(f"--standalone {program}", "", by=by, cwd=tmp_path)
        one.exits(1)
        trace = re.search(r"Traceback .*?ZeroDivisionError", one.err, re.DOTALL)[0]
        return re.sub(r"0x\w+", "", one.out), trace, one.story

    (tmp_path / file.NAME).write_text(marks)
    marked = seen(OURS)
    assert marked[:2] == seen(TORCHRUN)[:2]
    assert "raised ZeroDivisionError" in marked[2]
    (tmp_path / "alone.py").write_text(ALONE.replace("range(3)", "range(4)"))
    one = launch(f"--standalone {program}", "", cwd=tmp_path)
    one.exits(1)
    assert "fail() of alone.py has changed" in one.err


@pytest.mark.slow
def test_without_marks_the_advice_names_the_package_and_the_drill(launch, tmp_path):
    options = project(tmp_path / "project", has_marks=False)
    (script := options["cwd"] / "train.py").write_text(
        SCRIPT.replace(
            "    start = ", '    while event == "step 3": __import__("time").sleep(1)\n    start = '
        )
    )
    one = launch(f"--no-standby {script.name}", "", **options)
    advice = until(lambda: re.search("have a drill.*", str(one.job().get("protection"))))[0]
    assert "the loops of the package coach" in advice
    assert "distroml drill --mark" in advice
