"""What ``distroml-run`` makes of a Slurm step."""

import shlex
from dataclasses import replace

import pytest

from distroml.errors import InvalidSpec
from distroml.launcher import options
from distroml.launcher.rendezvous.options import RETURN_TIMEOUT_S, options_of
from distroml.launcher.started_by.slurm import plan, step
from distroml.launcher.started_by.slurm.plan import Layout, Task
from distroml.launcher.state import scheduler

VARIABLES = {
    "SLURM_JOB_ID": "41",
    "SLURM_STEP_ID": "0",
    "SLURM_STEP_NODELIST": "gpu[07-09]",
    "SLURM_STEP_TASKS_PER_NODE": "1(x3)",
    "SLURM_NODEID": "1",
    "SLURM_LOCALID": "0",
    "SLURM_GPUS_ON_NODE": "4",
}
STEP = step.parse(VARIABLES)


def line_of(words=""):
    return options.parse([*shlex.split(words), "train.py"], {})


def task(index, gpus="0,1", command="same", devices=()):
    environ = {"CUDA_VISIBLE_DEVICES": gpus}
    return Task(local_index=index, command=command, environ=environ, cpus=(), devices=devices)


@pytest.mark.parametrize(
    ("hosts", "first"),
    [
        ("gpu[07-09,12],cpu1", "gpu07"),
        ("a,b[1-2]", "a"),
        ("rack[2,4]-n[01-16]-ib", "rack2-n01-ib"),
        ("ip-10-0-1-[5,17].cluster", "ip-10-0-1-5.cluster"),
    ],
)
def test_the_first_host_of_a_list(hosts, first):
    assert replace(STEP, host_list=hosts).first_host == first


@pytest.mark.parametrize(
    ("changes", "gpus"),
    [
        ({}, 4),
        ({"CUDA_VISIBLE_DEVICES": "2,3"}, 2),
        ({"CUDA_VISIBLE_DEVICES": ""}, 0),
        ({"SLURM_GPUS_ON_NODE": "", "SLURM_STEP_GPUS": "1,5,6"}, 3),
        ({"SLURM_GPUS_ON_NODE": "", "CUDA_VISIBLE_DEVICES": "0,1"}, 0),
    ],
)
def test_only_granted_and_visible_gpus_count(changes, gpus):
    assert step.parse(VARIABLES | changes).gpus == gpus


@pytest.mark.parametrize(
    ("variables", "ranks"),
    [
        ("SLURM_GPUS_PER_TASK=4", 4),
        ("SLURM_TRES_PER_TASK=gres:gpu:4", 4),
        ("SLURM_TRES_PER_TASK=cpu=2,gres/gpu=4 SLURM_TRES_BIND=gres/gpu:per_task:4", 4),
        ("SLURM_TRES_PER_TASK=gres/gpu:a100=4", 4),
        ("SLURM_TRES_PER_TASK=cpu=2,gres/gpumem=4", 1),
        ("SLURM_TRES_PER_TASK=gres/gpu=2 SLURM_TRES_BIND=gres/gpu:verbose,none", 1),
        ("SLURM_GPUS_PER_TASK=2 SLURM_GPU_BIND=none", 1),
    ],
)
def test_a_task_has_a_rank_for_each_gpu_of_its_own_in_each_release_of_slurm(variables, ranks):
    own = dict(word.split("=", 1) for word in variables.split())
    uneven = step.parse(VARIABLES | own | {"SLURM_STEP_TASKS_PER_NODE": "2,1"})
    alone = plan.layout_of(line_of(), uneven, [task(0)])
    assert alone is (Layout.PER_TASK if ranks > 1 else Layout.PER_HOST)
    pair = replace(uneven, host_index=0)
    assert plan.completed(line_of(), pair, Layout.PER_TASK, "gpu07").nproc_per_node == ranks


@pytest.mark.parametrize(("daemon", "is_step"), [("42.0", True), ("43.0", False), ("42.batch", False)])  # fmt: skip
def test_any_component_of_a_heterogeneous_job_is_in_its_step(monkeypatch, daemon, is_step):
    monkeypatch.setattr(step, "_step_of_ancestors", lambda: daemon)
    components = {"SLURM_JOB_ID_HET_GROUP_0": "41", "SLURM_JOB_ID_HET_GROUP_1": "42"}
    assert step.current(VARIABLES | components) == (STEP if is_step else None)


@pytest.mark.parametrize(
    ("text", "wait_s"),
    [
        ("#KillWait=5\nUnkillableStepTimeout=60", 30),
        ("MinJobAge=2 killwait = 90 # KillWait=5", 90),
        ("Include timers.conf", 120),
        ("include %c.conf", 7),
        ("include slurm.conf", 7),
    ],
)
def test_the_controller_is_asked_for_the_grace_period_only_if_its_file_does_not_tell(
    tmp_path, text, wait_s
):
    (tmp_path / "slurm.conf").write_text(text)
    (tmp_path / "timers.conf").write_text("KillWait=120\n")
    (tmp_path / "scontrol").write_text("#!/bin/sh\necho 'KillWait   = 7 sec'\n")
    (tmp_path / "scontrol").chmod(0o755)
    environ = VARIABLES | {"PATH": str(tmp_path), "SLURM_CONF": str(tmp_path / "slurm.conf")}
    assert scheduler.kill_wait_s(environ) == wait_s


@pytest.mark.parametrize(
    "changes",
    [
        {"SLURM_STEP_ID": "4294967290"},
        {"SLURM_STEP_ID": "-6"},
        {"SLURM_NODEID": "3"},
        {"SLURM_LOCALID": "1"},
        {"SLURM_STEP_TASKS_PER_NODE": "many"},
        {"TORCHELASTIC_RUN_ID": "outer"},
    ],
)
def test_a_shell_a_rank_or_stale_variables_are_no_step(changes):
    assert step.current(VARIABLES) == STEP
    assert step.current(VARIABLES | changes) is None


@pytest.mark.parametrize(
    ("words", "is_complete"),
    [
        ("--standalone", True),
        ("--nnodes 1", True),
        ("--nnodes 2 --master-addr gpu07", True),
        ("--rdzv-backend c10d --rdzv-endpoint localhost:0", True),
        ("--master-addr 127.0.0.1 --master-port 1234", True),
        ("--nnodes 1 --spares 2", False),
        ("--nnodes 2", False),
        ("--rdzv-endpoint gpu07:1234", False),
        ("--nproc-per-node 8", False),
    ],
)
def test_a_line_that_names_its_hosts_is_left_as_it_is(words, is_complete):
    assert plan.is_complete(line_of(words)) == is_complete


@pytest.mark.parametrize(
    ("words", "changes"),
    [
        ("", {}),
        ("--spares 1", {"nnodes": (2, 2)}),
        ("--nnodes 2 --spares 1", {"nnodes": (2, 2)}),
        ("--nnodes 2:8", {"nnodes": (2, 3)}),
        ("--nproc-per-node 2 --rdzv-id x", {"nproc_per_node": 2, "rdzv_id": "x"}),
        ("--node-rank 2 --master-port 99", {"node_rank": 2, "rdzv_endpoint": "gpu07:99"}),
        ("--master-addr other", {"rdzv_endpoint": ""}),
    ],
)
def test_given_options_win_and_slurm_supplies_the_rest(words, changes):
    expected = {
        "nnodes": (3, 3),
        "nproc_per_node": 4,
        "node_rank": 1,
        "rdzv_id": "41",
        "rdzv_endpoint": f"gpu07:{plan.port_of(STEP)}",
    } | changes
    line = plan.completed(line_of(words), STEP, Layout.PER_HOST, "gpu07")
    assert {name: getattr(line, name) for name in expected} == expected


@pytest.mark.parametrize(
    ("words", "error"),
    [
        ("--spares 3", "leaves none of the step's 3 hosts"),
        ("--nnodes 4", "asks for 4 hosts, but the Slurm step has 3"),
        ("--nnodes 1 --spares 1", "do not add up"),
    ],
)
def test_options_that_the_step_cannot_meet_are_refused(words, error):
    with pytest.raises(InvalidSpec, match=error):
        plan.completed(line_of(words), STEP, Layout.PER_HOST, "gpu07")


def test_launchers_that_stand_for_hosts_may_share_the_only_one():
    line = line_of("--nnodes 2 --node-rank 1")
    assert plan.meets_within_host(line, replace(STEP, tasks=(1,), host_index=0))
    assert not plan.meets_within_host(line, STEP)


def test_neighbouring_jobs_and_steps_get_different_ports():
    steps = [replace(STEP, job_id=job, step_id=own) for job in range(500) for own in range(16)]
    assert len({*map(plan.port_of, steps)}) == len(steps)


@pytest.mark.parametrize(
    ("words", "tasks", "layout"),
    [
        ("", [task(0), task(1)], Layout.PER_HOST),
        ("--nproc-per-node 2", [task(0), task(1)], Layout.PER_HOST),
        ("--nproc-per-node gpu", [task(0), task(1)], Layout.PER_HOST),
        ("--nproc-per-node 1", [task(0), task(1)], Layout.PER_TASK),
        ("", [task(0, "0"), task(1, "1")], Layout.PER_TASK),
        ("", [task(0, "0", devices=("a",)), task(1, "0", devices=("b",))], Layout.PER_TASK),
        ("", [task(0), task(1, command="other")], Layout.APART),
        ("--nnodes 3", [task(0), task(1, command="other")], Layout.PER_TASK),
    ],
)
def test_which_tasks_become_launchers(words, tasks, layout):
    pairs = replace(STEP, tasks=(2, 2, 2), gpus=2)
    assert plan.layout_of(plan.with_gpus_counted(line_of(words), pairs), pairs, tasks) is layout


def test_all_tasks_of_a_spare_host_are_spares():
    last = replace(STEP, tasks=(2, 2, 2), host_index=2, gpus=1)
    line = plan.completed(line_of("--spares 1"), last, Layout.PER_TASK, "::1")
    assert (line.nnodes, line.node_rank, line.nproc_per_node) == ((4, 4), 4, 1)
    assert options_of(line).endpoint.host == "::1"


def test_a_run_waits_briefly_for_hosts_that_cannot_come_unless_told_otherwise():
    timeouts = [
        options_of(line_of(words), has_all_hosts=True).replacement_timeout_s
        for words in ("", "--rdzv-conf join_timeout=500")
    ]
    assert timeouts == [RETURN_TIMEOUT_S, 500]


@pytest.mark.parametrize(
    ("words", "error"),
    [
        ("--spares 1", "--spares needs Slurm's srun"),
        ("--requeue", "--requeue has no effect without --state-dir"),
        ("--requeue --state-dir state", "--requeue needs a Slurm job"),
    ],
)
def test_options_for_slurm_are_not_ignored_elsewhere(launch, words, error):
    run = launch(f"{words} script.py", "")
    run.exits(2)
    assert error in run.err
