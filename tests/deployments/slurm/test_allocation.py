"""``deploy/slurm`` under a real Slurm."""

import json
import os
import re
import signal
import subprocess

import pytest

from tests.deployments.slurm.site import SLURM
from tests.deployments.tools import ROOT, program

pytestmark = pytest.mark.timeout(1500)

SCRIPT = """
import os, pathlib, signal, sys, time

def save(event):
    events.append(event)
    if os.environ["RANK"] == "0":
        pathlib.Path("state.tmp").write_text(" ".join(events))
        os.rename("state.tmp", saved)

assert "SLURM_PROCID" not in os.environ
saved = pathlib.Path("state.ckpt")
events = saved.read_text().split() if saved.exists() else []
signal.signal(signal.SIGTERM, lambda *_: (save("warned"), sys.exit(0)))
save(os.environ["ALLOCATION"])
print("has seen", *events)
while not (pathlib.Path.home() / "finish").exists():
    time.sleep(1)
    print("waiting")
"""
ADAPTER = """
import os, time, torch, distroml

class Slow(torch.nn.Linear):
    def forward(self, inputs):
        time.sleep(0 if os.environ["ALLOCATION"] == "last" else 1)
        return super().forward(torch.dropout(inputs, 0.2, True))

class Adapter(distroml.FrameworkAdapter):
    def build_model(self, spec):
        return Slow(4, 2)

    def build_dataset(self, spec):
        inputs = torch.arange(4096.0).sin().reshape(-1, 4)
        return torch.utils.data.TensorDataset(inputs, (inputs[:, 0] > 0).long())
"""
ADAPTER_JOB = """
name: adapter
entrypoint: adapter:Adapter
code: .
steps: 300
resources: {workers: 4, min_workers: 1}
"""
RANKS = """
import asyncio, socket
from distroml import TrainingOrchestrator

async def main():
    async with TrainingOrchestrator() as orch:
        await orch.register_worker()
        hosts = await orch.agree("hosts", socket.gethostname(), rule="gather")
        print(orch.group, orch.rank, orch.world_size, *hosts)

asyncio.run(main())
"""
OFFERS = """#!/usr/bin/env python
import asyncio, os, pathlib
from distroml.common.host import slurm
from distroml.deploy.slurm import state, step

async def main():
    own, directory = slurm.current(os.environ), state.StateDirectory(pathlib.Path("offers"))
    directory.nodes.mkdir(parents=True, exist_ok=True)
    async with step.running(directory, slurm.addresses(own), slurm.gpus(own), print) as tasks:
        print(sorted((offer.gpus, offer.processors) for offer in tasks.offers))

asyncio.run(main())
"""
LOSING_SRUN = """#!/bin/bash
[[ " $* " != *" --overlap "* ]] || set -- --gres=gpu:3 "${@/--gpus-per-node=4/--overlap}"
exec {srun} "$@"
"""
TRAIN = "state --workers 2 --nodes 2 --no-standby --max-restarts 9 -- python train.py --json"


def owner(site, state):
    return {"DISTROML_CREDENTIALS_FILE": str(site.home / state / "credentials.json")}


def ask(site, command, state="state"):
    """As the owner does on the login node."""
    words = ("distroml", "--json", "--timeout=120", *command.split())
    return json.loads(site.call(*words, **owner(site, state)))


def wait_for_line(site, job, text):
    site.until(repr(text), lambda: text in site.output(job), job)


def wait_for_step_after(site, job, step):
    def trains():
        adapter = ask(site, "job adapter")
        return adapter["status"] == "RUNNING" and adapter["step"] > step

    site.until(f"a step after {step}", trains, job)


def test_the_batch_script_passes_shellcheck():
    subprocess.run([program("shellcheck"), ROOT / "deploy/slurm/distroml.sbatch"], check=True)


def test_runs_outlast_a_time_limit_scancel_and_a_power_cut(site):
    (site.home / "train.py").write_text(SCRIPT)
    (site.home / "adapter").mkdir()
    (site.home / "adapter/adapter.py").write_text(ADAPTER)
    (site.home / "adapter/job.yaml").write_text(ADAPTER_JOB)

    first = site.sbatch("--nodes=3 --cpus-per-task=2", TRAIN, ALLOCATION="first")
    wait_for_line(site, first, "[0] has seen first")
    assert "slots: 6" in site.output(first)
    assert "Left out (data of a node): state/" in site.output(first)
    ask(site, "submit adapter/job.yaml")
    wait_for_step_after(site, first, 0)

    saved_step = warn_and_requeue(site, first)
    wait_for_line(site, first, "[0] has seen first warned first")
    wait_for_step_after(site, first, saved_step)
    site.call("scancel", first)
    site.exit_code(first)
    assert site.output(first).count("Requeueing") == 1
    site.kill_jobs()  # Slurm does so itself where it has control groups

    larger = site.sbatch("--nodes=4 --cpus-per-task=2", TRAIN, ALLOCATION="larger")
    wait_for_line(site, larger, " larger\n")
    wait_for_step_after(site, larger, saved_step)
    ask(site, "checkpoint now adapter")
    fetch = ("distroml", "files", "train", "get", "state.ckpt", "-o", "-")
    site.until("the save", lambda: "larger" in site.run(*fetch, **owner(site, "state")).stdout)
    site.kill_jobs()
    assert site.exit_code(larger) == -signal.SIGKILL

    last = site.sbatch("--nodelist=n4 --cpus-per-task=3", TRAIN, ALLOCATION="last")
    wait_for_line(site, last, " last\n")
    ask(site, "submit adapter/job.yaml --name undisturbed")
    (site.root / "finish").touch()
    assert site.exit_code(last) == 0, site.output(last)
    (kept,) = site.home.glob("state/results/*/files/state.ckpt")
    assert re.fullmatch(r"first warned (first |warned )*(larger )+last( last)*", kept.read_text())

    again = site.sbatch("--nodes=1", TRAIN, DISTROML_SLOTS="0")
    assert site.exit_code(again) == 0, site.output(again)
    assert "is not run again" in site.output(again)
    check_same_bits(site, saved_step)


def warn_and_requeue(site, job):
    """Returns the step at which the adapter was saved."""
    site.call("scancel", "--batch", "--signal=USR1", job)
    site.until("the requeue", lambda: site.field(job, "JobState") == "PENDING", job)
    site.call("scontrol", "update", f"JobId={job}", "StartTime=now+2")  # or it waits two minutes
    return int(re.search(r"\(adapter\) is PAUSED .* step (\d+) is saved", site.output(job))[1])


def check_same_bits(site, saved_step):
    records = [json.loads(path.read_text()) for path in site.home.glob("state/results/*/job.json")]
    resumed, _, undisturbed = sorted(records, key=lambda record: record["name"])
    assert resumed["current_generation"]["resume_step"] > saved_step
    for digest in ("state_digest", "sample_digest"):
        assert resumed["result"][digest] == undisturbed["result"][digest]
    assert (site.home / "state/results" / resumed["job_id"] / "model.safetensors").is_file()


def test_a_cluster_serves_its_owner_alone_beside_another_on_the_same_host(site):
    (site.home / "failing.yaml").write_text(
        "{project: vision, script: sh -c 'exit 78', code: null}"
    )
    job = site.sbatch("--nodelist=n[1-3]", "served", DISTROML_SLOTS="0")
    failing = site.sbatch("--nodelist=n1", "failing failing.yaml")
    wait_for_line(site, job, "To reach it")
    second = site.sbatch("--nodes=1", "served")
    assert site.exit_code(second) == 4
    assert f"in use by Slurm job {job}" in site.output(second)
    assert site.exit_code(failing) == 1, site.output(failing)

    url = re.search(r"https://\S+", site.output(job))[0]
    trust = {"DISTROML_URL": url, "DISTROML_CA_FILE": "served/pki/ca.crt"}
    for token in ({}, {"DISTROML_TOKEN_FILE": "failing/pki/admin-token"}):
        assert site.run("distroml", "jobs", **trust, **token).returncode == 77

    (crashed,) = (pid for pid, line in site.job_processes().items() if "--name=node-1" in line)
    os.kill(crashed, signal.SIGKILL)
    site.until("its restart", lambda: ask(site, "nodes", "served")["nodes"][1]["incarnation"] > 1)

    srun = ("srun", "--nodelist=n[2-4]", "--ntasks=3", "python", "-c", RANKS)
    lines = sorted(site.call(*srun, **owner(site, "served")).splitlines())
    assert lines == [f"slurm-{int(second) + 1} {rank} 3 n2 n3 n4" for rank in range(3)]

    site.call("scancel", "--batch", "--signal=USR1", job)
    assert site.exit_code(job) == 0, site.output(job)
    site.until("the end of all its processes", lambda: not site.job_processes())


def offers(site, options, **variables):
    (site.home / "offers.py").write_text(OFFERS)
    job = site.call("sbatch", "--parsable", *options.split(), "offers.py", **variables).strip()
    assert site.exit_code(job) == 0, site.output(job)
    return site.output(job)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("--nodes=2 --ntasks-per-node=3 --gpus-per-task=a100:1 -c2", [(3, 6), (3, 6)]),
        ("--nodes=2 --ntasks=5 --gpus-per-task=1 -c2", [(1, 2), (4, 8)]),
        ("--nodes=1 --gpus=2 --ntasks-per-gpu=2", [(2, 4)]),
        ("--nodes=1 --gpus-per-node=2 --cpus-per-gpu=3", [(2, 6)]),
    ],
)
def test_the_task_of_a_host_gets_all_that_the_job_has_there(site, options, expected):
    # With this variable 22.05 does what later versions do with SLURM_CPUS_PER_TASK.
    said = offers(site, options, SRUN_CPUS_PER_TASK="2")
    assert said.endswith(f"{expected}\n")
    assert ("need --overlap" in said) == (len(set(expected)) > 1)


def test_gpus_that_an_overlapping_step_loses_are_got_without_overlap(site):
    wrapper = site.root / "losing/srun"
    wrapper.parent.mkdir()
    wrapper.write_text(LOSING_SRUN.replace("{srun}", str(SLURM / "bin/srun")))
    wrapper.chmod(0o755)
    said = offers(site, "--gres=gpu:4", PATH=f"{wrapper.parent}:{site.environ['PATH']}")
    assert said.endswith("need --overlap.\n[(4, 1)]\n")


def test_nodes_without_slots_never_give_up_overlap(site):
    said = offers(site, "--nodes=2 --ntasks=5 --gpus-per-task=1 -c2", DISTROML_SLOTS="0")
    assert "need --overlap" not in said


def test_workers_see_the_gpus_of_all_tasks_and_few_processors_are_warned_of(site):
    show = "sh -c 'echo sees $CUDA_VISIBLE_DEVICES and $SLURM_CPUS_PER_TASK'"
    job = site.sbatch("-N1 --ntasks-per-node=4 --gpus-per-task=1 -c1", f"gpus --no-code -- {show}")
    assert site.exit_code(job) == 0, site.output(job)
    for said in ("slots: 4", "too few CPUs (4)", "sees 0,1,2,3 and 1"):
        assert said in site.output(job)


def test_a_job_that_slurm_has_forgotten_holds_no_state_directory(site):
    look = "from distroml.common.host.slurm import live_state; print(live_state('999'))"
    assert site.call("python", "-c", look) == "None\n"


def test_mistakes_end_the_allocation_with_their_cause(site):
    missing = site.sbatch("--nodes=1", "missing -- python nowhere.py")
    setting = site.sbatch("--nodes=1", "setting", DISTROML_LOG_LEVEL="loud")
    large = site.sbatch("--nodes=1", "large --workers 2 --no-code -- true", DISTROML_SLOTS="0")
    for job, code, cause in (
        (missing, 2, "there is no file nowhere.py"),
        (setting, 5, "log_level must be"),
        (large, 2, "needs 2 slots, but the allocation has 0"),
    ):
        assert site.exit_code(job) == code, site.output(job)
        assert cause in site.output(job)
