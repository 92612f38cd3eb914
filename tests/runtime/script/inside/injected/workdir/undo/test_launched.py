"""A real script's files after kills, against those under torchrun."""

import asyncio
import re
import shutil
from pathlib import Path
from textwrap import dedent

import pytest
import torch

from distroml.client.downloads import download
from distroml.local_cluster import LocalCluster
from tests.launcher.launches import OURS, PRELUDE, TORCHRUN, until
from tests.scripts.runs import ENVIRONMENT, PATIENT, Run
from tests.warm.client import warm

pytestmark = pytest.mark.timeout(600)
SCRIPT = Path(__file__).with_name("script.py")


def contents(path):
    if path.is_dir():
        return None
    if path.suffix == ".pt":
        return [tensor.tolist() for tensor in torch.load(path).values()]
    if "tfevents" in path.name:
        from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader

        return [
            (event.step, str(event.summary)) for event in LegacyEventFileLoader(str(path)).Load()
        ]
    return path.read_text()


def files_in(folder):
    paths = (path for path in sorted(folder.rglob("*")) if path.name != "script.py")
    paths = (path for path in paths if ".set-aside" not in path.parts)
    return [
        (re.sub("tfevents.*", "", str(path.relative_to(folder))), contents(path)) for path in paths
    ]


def run(launch, options, kills="", every=1, by=OURS):
    environment = {"KILLS": kills, "DISTROML_SNAPSHOT_EVERY": str(every)}
    one = launch(f"--nproc-per-node 2 {options} {SCRIPT}", "", by=by, env=environment)
    assert one.process.wait(500) == 0, one.err
    return one


@pytest.mark.parametrize(
    ("kills", "every", "options"),
    [
        pytest.param("evaluation:0 save:1", 1, "--no-standby", marks=pytest.mark.integration),
        pytest.param("step:7 recovery:0 save:1 save:2", 3, "", marks=pytest.mark.slow),
    ],
)
def test_the_files_are_those_of_torchrun(launch, kills, every, options):
    expected = run(launch, "--standalone", by=TORCHRUN)
    one = run(launch, f"--max-restarts 6 {options}", kills, every)
    assert one.err.count("recovering from") == len(kills.split()), one.err
    assert files_in(one.folder) == files_in(expected.folder), one.err
    assert not re.search(
        "none of its saves|twice|half written|lacks|does not undo|stays beside", one.err
    ), one.err


@pytest.mark.slow
async def test_the_files_of_a_job_are_those_of_torchrun(launch, tmp_path):
    environment = {"KILLS": "step:7 recovery:0 save:1", "DISTROML_SNAPSHOT_EVERY": "3"}
    (code := tmp_path / "code").mkdir()
    (folder := tmp_path / "files").mkdir()
    shutil.copy(SCRIPT, code)
    cluster = LocalCluster(tmp_path / "nodes", **warm(nodes=1, slots=2, arguments=PATIENT))
    async with cluster, cluster.client() as client:
        job = await Run.submit(cluster, client, SCRIPT.name, code, env=ENVIRONMENT | environment)
        ended, said = await client.wait(job.job_id, 500), await job.output()
        assert (ended["status"], ended["restarts"]) == ("COMPLETED", 3), said
        await download(client, job.job_id, "", folder, force=True)
    expected = await asyncio.to_thread(run, launch, "--standalone", by=TORCHRUN)
    assert files_in(folder) == files_in(expected.folder), said


GUARDED = """
    import glob, torch, torch.distributed as dist, distroml
    dist.init_process_group("gloo")
    say(f"start {attempt()} sees {len(glob.glob('out/*.pt'))} saves")
    if rank == 0 or os.environ.get("ALL_CHECK"):
        if os.path.exists("out"):
            raise FileExistsError("choose another folder")
    dist.barrier()
    if rank == 0:
        os.mkdir("out")
    dist.barrier()
    assert os.path.isdir("out")
    log = open(f"out/rank-{rank}.log", "x", buffering=1)
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step in distroml.batches(range(8)):
        if rank == 1 and f"{attempt()}:{step}" in os.environ["KILLS"]:
            os.kill(os.getpid(), signal.SIGKILL)
        model(torch.ones(2)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        print(step, file=log)
        if rank == 0:
            torch.save(model.state_dict(), f"out/{step}.pt")
    dist.destroy_process_group()
"""


def run_guarded(launch, options, kills, code=0, script=GUARDED, cwd=None, **variables):
    environment = {"KILLS": kills, "DISTROML_SNAPSHOT_EVERY": "1", **variables}
    one = launch(f"--nproc-per-node 2 {options} script.py", script, env=environment, cwd=cwd)
    one.exits(code)
    return one


def assert_is_whole(folder, said):
    names = sorted(path.name for path in folder.iterdir() if path.name != "script.py")
    assert names == ["out"], said
    logs = {f"rank-{rank}.log": "0\n1\n2\n3\n4\n5\n6\n7\n" for rank in range(2)}
    found = dict(files_in(folder / "out"))
    assert sorted(found) == [*(f"{step}.pt" for step in range(8)), *logs], said
    assert {name: found[name] for name in logs} == logs, said


@pytest.mark.integration
def test_restarts_get_past_a_refusal_to_overwrite_without_using_up_restarts(launch):
    one = run_guarded(launch, "--max-restarts 2", "0:3 2:6")
    assert_is_whole(one.folder, one.err)
    assert one.story.count("runs once more with those hidden") == 2
    assert re.findall(r"training again from step (\d): no step repeated", one.story) == ["3", "6"]


@pytest.mark.slow
def test_a_continued_run_gets_past_a_refusal_to_overwrite(launch, tmp_path):
    options = f"--state-dir {tmp_path}/state"
    stops = GUARDED.replace("os.kill(os.getpid(), signal.SIGKILL)", "raise ValueError")
    first = run_guarded(launch, options, "0:4", 1, stops, ALL_CHECK="1")
    second = run_guarded(launch, options, "", 0, stops, cwd=first.folder, ALL_CHECK="1")
    assert_is_whole(first.folder, second.err)


@pytest.mark.slow
def test_a_refusal_that_hiding_does_not_help_ends_the_run_and_is_explained(launch):
    script = GUARDED.replace('os.mkdir("out")', 'os.mkdir("out"); os.system("date > out/when")')
    one = run_guarded(launch, "", "0:3", 1, script)
    assert "out/when and its folder are not hidden" in one.err
    assert "cannot reach its snapshot" in one.err
    assert sorted(path.name for path in one.folder.glob("out/*.pt")) == ["0.pt", "1.pt", "2.pt"]


@pytest.mark.slow
def test_a_script_sees_its_saves_again_if_it_cannot_use_the_snapshot(launch):
    script = GUARDED.replace('if os.path.exists("out"):', "if attempt() == 1:")
    script = script.replace('os.mkdir("out")', 'os.makedirs("out", exist_ok=True)')
    script = script.replace('"x"', '"a"').replace("range(8)", "range(attempt() > 0, 16, 2)")
    one = run_guarded(launch, "", "0:6", 0, script)
    assert re.findall(r"start [23] sees (\d)", one.out) == ["0", "0", "3", "3"], one.err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("guard", "awaited"),
    [
        ('os.rename("out", f"out-{time.time_ns()}")', "has rehearsed, and is warm"),
        ('raise FileExistsError("choose another folder")', "no standby process rehearses"),
    ],
    ids=["archives", "refuses"],
)
def test_a_rehearsal_of_the_guard_leaves_no_trace(launch, tmp_path, guard, awaited):
    script = GUARDED.replace('raise FileExistsError("choose another folder")', guard)
    script = script.replace('"x"', '"w"').replace("rank == 1 and f", "rank == 0 and f")
    script = script.replace("os.kill(", f'wait_for("{tmp_path}/go"); os.kill(')
    variables = {"KILLS": "0:6", "DISTROML_SNAPSHOT_EVERY": "1", "DISTROML_REHEARSE_AFTER": "0"}
    one = launch("--nproc-per-node 2 script.py", script, env=variables)
    until(lambda: any(awaited in log and "start 0" in log for log in one.worker_logs()))
    (tmp_path / "go").touch()
    one.exits(0)
    assert_is_whole(one.folder, one.err)


@pytest.mark.slow
async def test_a_job_gets_past_a_refusal_to_overwrite(tmp_path):
    environment = {"KILLS": "0:3", "DISTROML_SNAPSHOT_EVERY": "1"}
    (code := tmp_path / "code").mkdir()
    (folder := tmp_path / "files").mkdir()
    (code / "script.py").write_text(PRELUDE + dedent(GUARDED))
    cluster = LocalCluster(tmp_path / "nodes", **warm(nodes=1, slots=2, arguments=PATIENT))
    async with cluster, cluster.client() as client:
        job = await Run.submit(cluster, client, "script.py", code, env=ENVIRONMENT | environment)
        ended, said = await client.wait(job.job_id, 500), await job.output()
        assert (ended["status"], ended["restarts"]) == ("COMPLETED", 1), said
        await download(client, job.job_id, "", folder, force=True)
    assert_is_whole(folder, said)
