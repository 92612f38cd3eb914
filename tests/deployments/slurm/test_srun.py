"""``srun distroml-run`` under a real Slurm, with the batch scripts of the manual."""

import contextlib
import json
import os
import re
import signal
from pathlib import Path

import pytest

from distroml.launcher.signals import ECHO_S
from tests.deployments.slurm.site import Site
from tests.deployments.tools import ROOT
from tests.launcher.state.conftest import (
    PROGRAM,
    UPDATES,
    results_in,
    undisturbed_results,
    updates_in,
)

pytestmark = pytest.mark.timeout(1500)

SUMS = """
import json, os, pathlib, socket, sys, time, torch, torch.distributed as dist

dist.init_process_group("gloo")
own = {"host": socket.gethostname(), "pid": os.getpid(), "argv": sys.argv[1:], **os.environ}
own = {name: value for name, value in own.items() if name.islower() or name in os.environ["SHOWN"].split()}
os.write(1, f"is {json.dumps(own)}\\n".encode())
while True:
    dist.all_reduce(goes_on := torch.tensor(int(pathlib.Path("hold").exists())))
    if not goes_on:
        break
    time.sleep(0.2)
dist.destroy_process_group()
assert not pathlib.Path("fail").exists(), "a bug"
os.write(1, b"has finished\\n")
"""
WARNED = """
import os, signal, sys, time
signal.signal(signal.SIGUSR1, lambda *_: os.write(1, b"is warned\\n"))
signal.signal(signal.SIGUSR2, lambda *_: sys.exit())
os.write(1, b"is ready\\n")
time.sleep(1000)
"""
CONTAINER = """#!/bin/bash
# Like a container: Slurm's commands and files are missing, and the home is new.
home=$(mktemp -d) && mount -t tmpfs tmpfs "$home"
HOME=$home PATH=${PATH%%:*} SLURM_CONF=/missing exec "$@"
"""
SHOWN = "RANK LOCAL_RANK WORLD_SIZE TORCHELASTIC_RUN_ID CUDA_VISIBLE_DEVICES SLURM_PROCID SLURM_LOCALID SLURM_NTASKS"


def script_under(heading):
    page = (ROOT / "docs/run/schedulers.md").read_text()
    return re.search(rf"^#+ {heading}\n.*?```bash\n(.*?)```", page, re.DOTALL | re.MULTILINE)[1]


class Job:
    def __init__(self, site, script, *options, holds=False, **variables):
        self._site = site
        for name in ("hold", "fail"):
            (site.home / name).unlink(missing_ok=True)
        if holds:
            (site.home / "hold").touch()
        (site.home / "train.py").write_text(SUMS)
        (site.home / "job.sbatch").write_text(
            script if script[0] == "#" else f"#!/bin/bash\n{script}"
        )
        command = "sbatch", "--parsable", *options, "job.sbatch"
        self.id = site.call(*command, SHOWN=SHOWN, **variables).strip()

    @property
    def output(self):
        return self._site.output(self.id)

    def says(self, text, times=1):
        self._site.until(repr(text), lambda: self.output.count(text) >= times, self.id)

    def ranks(self, *names, last=None):
        """Return what each rank has printed of these names."""
        printed = [*map(json.loads, re.findall(r"^is ({.*})$", self.output, re.MULTILINE))]
        chosen = printed[-last:] if last else printed
        return sorted(" ".join(str(rank[name]) for name in names) for rank in chosen)

    def ends(self, state="COMPLETED"):
        (self._site.home / "hold").unlink(missing_ok=True)
        self._site.exit_code(self.id)
        self._site.until("the end of all processes", lambda: not self._site.job_processes())
        assert self._site.field(self.id, "JobState") == state, self.output


def launcher_on(site, host):
    """Return the pid of a host's launcher, which is the child of its task."""
    processes = site.job_processes()
    for pid, command in processes.items():
        if "bin/distroml-run\0" in command:
            parent = int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
            is_there = f"SLURMD_NODENAME={host}\0" in Path(f"/proc/{pid}/environ").read_text()
            if is_there and processes.get(parent) == command:
                return pid
    pytest.fail(f"no launcher on {host}")


def test_the_bare_line_has_a_rank_for_each_gpu_and_survives_a_killed_one(site):
    job = Job(site, script_under("Slurm"), "--nodelist=n[1-2]", holds=True)
    job.says("is {", times=4)
    assert job.ranks("RANK", "host", "LOCAL_RANK") == ["0 n1 0", "1 n1 1", "2 n2 0", "3 n2 1"]
    assert set(job.ranks("WORLD_SIZE", "TORCHELASTIC_RUN_ID")) == {f"4 {job.id}"}
    site.call("kill", "-9", job.ranks("pid")[0])
    job.says("is {", times=8)
    job.ends()
    assert job.output.count("has finished") == 4
    assert job.output.count("from Slurm: --nnodes 2 --nproc-per-node 2 --rdzv-endpoint n1:") == 1
    assert job.output.count("recovering from a failure") == job.output.count("completed after") == 1
    assert (site.root / ".cache/distroml/run/key").stat().st_mode & 0o777 == 0o600


def test_each_task_is_a_rank_with_its_own_variables(site):
    job = Job(site, script_under("One task per GPU"), holds=True)
    job.says("is {", times=4)
    site.call("kill", "-9", job.ranks("pid")[-1])
    job.says("is {", times=8)
    job.ends()
    names = "RANK", "SLURM_PROCID", "LOCAL_RANK", "SLURM_LOCALID", "CUDA_VISIBLE_DEVICES"
    expected = ["0 0 0 0 0,1", "1 1 1 1 0,1", "2 2 0 0 0,1", "3 3 1 1 0,1"]
    assert job.ranks(*names, last=4) == expected


def test_tasks_that_see_only_their_own_gpu_start_their_own_ranks(site):
    options = "--nodes=2", "--ntasks-per-node=2", "--gpus-per-task=1"
    job = Job(site, "srun distroml-run --no-standby train.py", *options)
    job.ends()
    names = "RANK", "WORLD_SIZE", "LOCAL_RANK", "CUDA_VISIBLE_DEVICES"
    assert job.ranks(*names) == ["0 4 0 0", "1 4 0 1", "2 4 0 0", "3 4 0 1"]


def test_tasks_with_several_gpus_form_one_run_however_they_are_spread(site):
    options = "--nodes=2", "--ntasks=3", "--gpus-per-task=2"
    job = Job(site, "srun distroml-run --no-standby train.py", *options)
    job.ends()
    assert job.ranks("RANK", "WORLD_SIZE", "LOCAL_RANK") == [f"{n} 6 {n % 2}" for n in range(6)]


def test_the_components_of_a_heterogeneous_job_form_one_run(site):
    components = "--nodes=1 --gpus-per-node=1 : --nodes=1 --gpus-per-node=1 --cpus-per-task=2"
    job = Job(site, "srun --het-group=0,1 distroml-run --no-standby train.py", *components.split())
    site.until("the end", lambda: job.output.count("has finished") == 2, job.id)
    job.ends()
    assert job.ranks("RANK", "WORLD_SIZE") == ["0 2", "1 2"]


def test_a_first_host_whose_name_only_slurm_knows_is_found(site):
    hosts = site.root / "hosts"
    known = hosts.read_text()
    hosts.write_text(known.replace(" n1\n", " other\n"))
    try:
        job = Job(site, "srun distroml-run --no-python true", "--nodelist=n[1-2]", "--nodes=2")
        job.ends()
    finally:
        hosts.write_text(known)
    assert "--rdzv-endpoint 10.77.0.1:" in job.output


@pytest.mark.parametrize("tracking", ["cgroup", "linuxproc"])
def test_a_warning_reaches_each_rank_once(tmp_path, tracking):
    with contextlib.closing(Site(tmp_path, tracking)) as site:
        site.wait_until_up()
        (site.home / "warned.py").write_text(WARNED)
        job = Job(site, "srun distroml-run --spares 1 warned.py", "--nodes=2", "--ntasks-per-node=2")  # fmt: skip
        job.says("this host is a spare")
        job.says("is ready", times=2)
        site.call("scancel", "--signal=USR1", job.id)
        job.says("is warned", times=2)
        site.call("sleep", 2 * ECHO_S)  # in which a second one would come
        site.call("scancel", "--signal=USR2", job.id)
        job.ends()
        assert (job.output.count("is ready"), job.output.count("is warned")) == (2, 2), job.output


def test_a_failure_fails_every_task(site):
    script = "touch fail; srun distroml-run --no-standby --spares 1 train.py"
    job = Job(site, script, "--nodes=2", "--ntasks-per-node=2")
    job.ends("FAILED")
    assert "AssertionError: a bug" in job.output
    # srun reports a host's tasks in one line only if they exit at the same moment.
    failed = re.findall(r"srun: error: n\d: tasks? ([\d-]+): Exited with exit code 1", job.output)
    assert sorted("-".join(failed).split("-")) == ["0", "1", "2", "3"]


@pytest.mark.parametrize(("hosts", "tasks"), [(4, 1), (1, 2)])
def test_the_tasks_of_a_sweep_stay_apart(site, hosts, tasks):
    script = "srun bash -c 'distroml-run --no-standby train.py $SLURM_PROCID'"
    job = Job(site, script, f"--nodes={hosts}", f"--ntasks-per-node={tasks}")
    job.ends()
    assert job.ranks("argv", "WORLD_SIZE") == [f"['{task}'] 1" for task in range(hosts * tasks)]
    assert job.output.count("so each runs by itself") == 1


def test_a_line_that_torchrun_accepts_means_the_same(site):
    line = "--nnodes 2 --rdzv-backend c10d --rdzv-endpoint n1 --rdzv-id own train.py"
    script = f"srun torchrun {line}; srun distroml-run {line}"
    job = Job(site, script, "--nodelist=n[1-2]", "--nodes=2", "--gpus-per-node=2")
    job.ends()
    assert job.ranks("RANK", "WORLD_SIZE", "TORCHELASTIC_RUN_ID") == [*["0 2 own"] * 2, *["1 2 own"] * 2]  # fmt: skip


def test_a_batch_script_is_not_the_step_that_has_submitted_it(site):
    inner = "sbatch --parsable --nodes=2 --gpus-per-node=2 --wrap 'distroml-run train.py' > inner"
    job = Job(site, f'srun bash -c "{inner}"', "--nodes=1", "--gpus-per-node=2")
    site.exit_code(job.id)
    job.id = (site.home / "inner").read_text().strip()
    job.ends()
    assert job.ranks("WORLD_SIZE") == ["1"]
    assert "has 2 hosts, but this runs on one; write 'srun distroml-run'" in job.output


def test_a_killed_launcher_fails_neither_the_run_nor_the_job(site):
    script = "srun --kill-on-bad-exit=1 distroml-run --spares 1 train.py"
    job = Job(site, script, "--nodelist=n[1-3]", "--nodes=3", holds=True)
    job.says("the run can lose any one host")
    job.says("is {", times=2)
    os.kill(launcher_on(site, "n1"), signal.SIGKILL)
    job.says("is {", times=4)
    job.ends()
    assert job.output.count("recovering from a failure: host n1") == 1
    assert job.ranks("RANK", "SLURM_PROCID", "SLURM_NTASKS", "host", last=2) == ["0 0 2 n3", "1 1 2 n2"]  # fmt: skip


def test_a_job_requeues_itself_until_the_run_has_finished(site, tmp_path):
    script = script_under("Time limits").replace("train.py", f"{PROGRAM} marked")
    pause = "export PAUSE=$((${SLURM_RESTART_COUNT:-0} < 1 ? 3 : 0))"
    job = Job(site, script.replace("srun ", f"{pause}\nsrun "), "--time=2", OMP_NUM_THREADS="1")
    job.says("update 2.")
    site.call("scancel", "--signal=USR1", job.id)  # as Lightning's users ask for with --signal
    job.ends()
    assert job.output.count("so the job is requeued with the state of step") == 1, job.output
    assert updates_in(job.output) == list(range(1, UPDATES + 1))
    assert results_in(job.output) == undisturbed_results(tmp_path)


def test_a_container_without_slurms_commands_or_a_home_is_requeued(site, tmp_path):
    (site.home / "container").write_text(CONTAINER)
    script = script_under("Containers").replace("dir state train.py", f"dir contained {PROGRAM} marked")  # fmt: skip
    pause = "export PAUSE=$((${SLURM_RESTART_COUNT:-0} < 1))"
    script = re.sub(r"srun( --container\S+)+", f"{pause}\nsrun unshare --mount bash container", script)  # fmt: skip
    job = Job(site, script, OMP_NUM_THREADS="1")
    job.says("update 2.")
    site.call("scancel", "--batch", "--signal=USR1", job.id)
    job.ends()
    assert site.field(job.id, "Restarts") == "1"
    assert updates_in(job.output) == list(range(1, UPDATES + 1)), job.output
    assert results_in(job.output) == undisturbed_results(tmp_path)
    assert (site.home / ".distroml-key-0/key").exists()


def test_jobs_that_may_not_be_requeued_continue_each_other(site, tmp_path):
    script = script_under("Time limits").replace("train.py", f"{PROGRAM} marked")
    outputs = []
    for hosts, pause_s, state in (
        ("n[1-2]", 4, "TIMEOUT"),
        ("n[3-4]", 0, "COMPLETED"),
        ("n[1,4]", 0, "COMPLETED"),
    ):
        options = "--no-requeue", f"--nodelist={hosts}", f"--time={2 if pause_s else 9}"
        job = Job(site, script.replace("dir state", "dir chain"), *options, PAUSE=str(pause_s), OMP_NUM_THREADS="1")  # fmt: skip
        job.ends(state)
        outputs.append(job.output)
    assert "--requeue will fail" in outputs[0]
    assert "could not be requeued, so submit it again" in outputs[0]
    assert all(map(updates_in, outputs[:2])), outputs
    assert updates_in(*outputs) == list(range(1, UPDATES + 1)), outputs
    assert results_in(outputs[1]) == undisturbed_results(tmp_path)
    assert "has finished, so nothing is started" in outputs[2]


def test_a_spare_replaces_a_host_that_goes_down_and_no_task_fails(site):
    """This comes last, since the site does not get the host back."""
    job = Job(site, script_under("Spare hosts"), "--nodelist=n[1-3]", holds=True)
    job.says("the run can lose any one host")
    job.says("is {", times=4)
    site.lose("n2")
    job.says("is {", times=8)
    job.ends("FAILED")  # srun counts the host itself as a failure
    assert "Exited with exit code" not in job.output
    assert job.ranks("RANK", "host", last=4) == ["0 n1", "1 n1", "2 n3", "3 n3"]
    assert "Node failure on n2" in job.output
    assert job.output.count("has finished") == 4
