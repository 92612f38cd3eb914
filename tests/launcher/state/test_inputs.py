"""Runs that continue with other variables, data, libraries or credentials, or from a copy of their project."""

import json
import re
import shutil
import sqlite3
import zlib

import pytest

from tests.launcher.state.test_edits import Job

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

SCRIPT = """\
import json, os, sqlite3, time, uuid
from pathlib import Path
import numpy as np
import torch
import distroml
import shapes

torch.manual_seed(0)
labels = torch.tensor([*map(float, Path("labels.txt").read_text().split())])
weights = torch.tensor(sqlite3.connect("db").execute("select * from weights").fetchall())
split = np.random.permutation(1000)
out = Path(__file__).resolve().parent / "runs" / f"{time.strftime('%Y%m%d-%H%M%S')}-{uuid.uuid4().hex}"
out.mkdir(parents=True)
job, headers = os.environ["SLURM_JOB_ID"], {"Authorization": "Bearer " + os.environ["HUB_TOKEN"]}
model = torch.nn.Linear(shapes.WIDTH, 1)
optimizer = torch.optim.SGD(model.parameters(), float(os.environ["RATE"]) / 3)
for step in distroml.batches(range(12)):
    assert step != int(os.environ.get("FAIL", -1)), "a bug"
    (model(torch.ones(shapes.WIDTH)) - labels.sum() * weights.sum()).square().backward()
    optimizer.step()
    optimizer.zero_grad()
    with open(out / "log.txt", "a") as log:
        print(step, file=log)
    rate, token = optimizer.param_groups[0]["lr"], headers["Authorization"][7:]
    print("step", json.dumps([step, rate, labels.tolist(), weights.item(), split[:9].tolist(), token[::-1], job]))
"""
FIRST_TOKEN, TOKEN = "made-up-first-31415926", "made-up-renewed-27182818"


class Project(Job):
    def __init__(self, launch, folder):
        super().__init__(launch, folder, SCRIPT)
        (self.work / "labels.txt").write_text("1 2")
        self.library = folder / "site-packages" / "shapes.py"
        self.library.parent.mkdir()
        self.library.write_text("__version__, WIDTH = '1.0', 1\n")
        self.execute("create table weights as select 0.5")
        self.variables = {"RATE": "0.03", "SLURM_JOB_ID": "4711", "HUB_TOKEN": FIRST_TOKEN}
        self.first = self.steps(self.run(1, FAIL="5"))[0]

    def execute(self, statement):
        with sqlite3.connect(self.work / "db") as database:
            database.execute(statement)

    def run(self, *words, **variables):
        return super().run(
            *words, PYTHONPATH=str(self.library.parent), **self.variables | variables
        )

    def steps(self, run):
        return [json.loads(line) for line in re.findall(r"step (\[.*)", run.out)]

    def files(self):
        paths = [*self.work.rglob("*"), *self.state.glob("states/*/*")]
        return {path: path.is_file() and path.read_bytes() for path in paths}

    def is_refused(self, *texts, options=""):
        before, run = self.files(), self.run(1, options)
        assert "the same command continues" not in run.err
        assert all(text in run.err for text in texts), run.err
        assert self.files() == before


@pytest.fixture
def project(launch, tmp_path):
    return Project(launch, tmp_path)


def test_a_copy_continues_in_its_own_folder_in_another_job_with_a_renewed_token(project):
    stored = b"".join(path.read_bytes() for path in project.state.glob("states/*/*"))
    streams = (stored[at.start() :] for at in re.finditer(b"x\x01", stored))
    assert FIRST_TOKEN.encode() not in stored + b"".join(map(inflated, streams))
    original, before = project.work, project.files()
    project.work = shutil.copytree(original, original.with_name("copy"))
    run = project.run(0, SLURM_JOB_ID="8150", HUB_TOKEN=TOKEN)
    assert project.steps(run)[0] == [5, *project.first[1:5], TOKEN[::-1], "4711"]
    assert {path: path.is_file() and path.read_bytes() for path in original.rglob("*")}.items() <= before.items()  # fmt: skip
    (log,) = project.work.glob("runs/*/log.txt")
    assert log.read_text().split() == [*map(str, range(12))]
    assert "made-up" not in run.err


def inflated(data):
    try:
        return zlib.decompressobj().decompress(data)
    except zlib.error:
        return b""


def test_another_variable_and_other_data_are_refused_and_then_hold_beside_an_unseeded_split(
    project,
):
    project.variables["RATE"] = "0.06"
    project.is_refused("$RATE", "'optimizer.lr' (0.01, now 0.02).")
    (project.work / "labels.txt").write_text("1 3")
    project.is_refused("labels.txt changed")
    run = project.run(1, "--accept-changes", FAIL="8")
    assert project.steps(run)[0] == [5, 0.02, [1, 3], *project.first[3:]]
    run = project.run(0)
    assert project.steps(run)[0] == [8, 0.02, [1, 3], *project.first[3:]]
    assert len([*project.work.glob("runs/*")]) == 1


def test_data_that_native_code_has_read_is_compared_by_its_values(project):
    project.execute("update weights set '0.5' = 0.25")
    project.is_refused("'weights'")


def test_a_state_that_cannot_be_loaded_ends_the_run(project):
    project.library.write_text("__version__, WIDTH = '2.0.0', 2\n")
    project.is_refused("shapes (1.0, now 2.0.0)", "'model.in_features' (1, now 2)")
    project.is_refused("has changed its shape", options="--accept-changes")
    project.library.write_text("__version__, WIDTH = '1.0', 1\n")
    for file in project.state.glob("states/*/rank-*"):
        file.write_bytes(file.read_bytes()[:-1] + b"?")
    project.is_refused("is damaged", "To start afresh")
