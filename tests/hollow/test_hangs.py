"""GPUs hang without an error, under torch's default timers. The run names the GPU if it can, and recovers."""

import time

import pytest

from distroml.model.nodes.gpus import short_uuid
from tests.hollow.runs import FAULT_STEP, ONE_HOST, TWO_HOSTS, WAIT_S
from tests.hollow.test_in_place import ACCELERATE, ALL_STEPS
from tests.launcher.launches import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

STEPS = 8
SETUP = """
    import torch
    import torch.distributed as dist

    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
    dist.init_process_group("nccl")
    model = torch.nn.Linear(8, 1, bias=False).to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    def train(step):
        model.weight.sum().backward()
        begin_step(step)
        gpu = os.environ["HOLLOW_GPUS"].split(",")[device.index]
        for plan in SHARED.glob(f"*-{gpu}-in-{step}-*"):
            kind, _, times = plan.name.partition(f"-{gpu}-in-{step}-")
            fault = Path(os.environ["HOLLOW_HOST"], f"{kind}-{gpu}")
            # Through the shell, since a rollback would undo the script's own write.
            os.system(f"[ $(stat -c%s {plan}) -lt {times} ] && printf . | tee -a {plan} >> {fault}")
        dist.all_reduce(model.weight.grad)
        model.weight.grad.cpu()
        optimizer.step()
"""
PLAIN = f"""{SETUP}
    # The entries of a batch's messages stay pending in the Flight Recorder.
    kinds = (dist.isend, dist.irecv)
    for work in dist.batch_isend_irecv([dist.P2POp(k, torch.ones(2).to(device), 1 - rank) for k in kinds]):
        work.wait()
    for step in range({STEPS}):
        train(step)
    dist.destroy_process_group()
"""
MARKED = f"""
    import distroml
{SETUP}
    for step in distroml.steps({STEPS}, every=1, model=model, optimizer=optimizer):
        train(step)
    dist.destroy_process_group()
"""
ALWAYS = 99


def plan(run, kind, step, times, gpu=None):
    """Make a GPU, by default that of rank 1, `hang` or `stall` in a step, the first few times that it comes there."""
    host, index = gpu or run.gpu_of_rank_1
    (run.shared / f"{kind}-{host.uuids[index]}-in-{step}-{times}").touch()
    return host.uuids[index]


def test_a_gpu_that_never_arrives_is_named_and_its_host_exchanged_without_any_option(start):
    run = start("script.py", PLAIN, TWO_HOSTS)
    uuid = plan(run, "hang", FAULT_STEP, ALWAYS)
    run.disturb()
    run.ends()
    assert f"(cuda:0, {short_uuid(uuid)}) never arrived at all_reduce" in run.story
    assert run.steps(1) == [list(range(FAULT_STEP + 1)), list(range(STEPS))], run.err
    assert f"begins step {STEPS - 1}" in run.launchers[2].out


def test_the_spare_takes_each_place_in_turn_if_a_collective_starts_everywhere(start):
    run = start("--hang-limit 40s script.py", PLAIN, TWO_HOSTS)
    plan(run, "stall", FAULT_STEP + 1, ALWAYS, (run.hosts[0], 0))
    run.disturb()
    until(lambda: run.launchers[0].story.count("A spare is tried") == 2, 2 * WAIT_S)
    run.ends()
    assert "never arrived" not in run.story
    assert [len(steps) for steps in run.steps(0)] == [FAULT_STEP + 2] * 3 + [STEPS], run.err


def test_a_marked_loop_names_the_gpu_also_in_the_groups_that_a_first_hang_has_left(start):
    run = start("script.py", MARKED, ONE_HOST)
    plan(run, "stall", FAULT_STEP, 1)
    uuid = plan(run, "hang", STEPS - 2, 1)
    run.disturb()
    until(lambda: "training again" in run.story, WAIT_S)
    run.ends()
    assert "all_reduce hangs although all of its ranks have entered it" in run.story
    assert f"(cuda:1, {short_uuid(uuid)}) never arrived at all_reduce" in run.story
    assert sum(map(len, run.steps(0))) <= STEPS + 4, run.err


def test_a_recovery_in_place_replaces_the_rank_whose_gpu_never_arrives(start):
    waits = "        begin_step(step)\n"
    script = ACCELERATE.replace(waits, "").replace(
        "        accelerator.backward", f"{waits}        accelerator.backward"
    )
    run = start("--in-place script.py", script, TWO_HOSTS)
    run.reaches_fault_step()
    run.hosts[1].hang(0)
    run.disturb()
    run.ends()
    assert f"{short_uuid(run.hosts[1].uuids[0])}) never arrived at a collective" in run.story
    assert run.steps(0) == [ALL_STEPS], run.err


def test_a_gpu_that_is_busy_long_before_its_collective_is_left_alone(start):
    run = start("script.py", PLAIN, ONE_HOST)
    run.reaches_fault_step()
    with run.hosts[0].busy(1):
        run.disturb()
        until(lambda: "which its GPU has not started" in run.story, WAIT_S)
        time.sleep(45)  # the report comes after a minute, at about the limit
    run.ends()
    assert run.steps(0) == [list(range(STEPS))], run.err
