"""What a job with ``in_place`` does around its script on real nodes: standby processes, hangs, pauses, and restarts with a reason."""

import pytest

from tests.integration.jobs import until_status
from tests.runtime.script.test_jobs import cluster, job, stands_by  # noqa: F401

# ruff: noqa: F811
pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]

TIMEOUT_S = 400
LOOP = """
    import gc, os, signal, sys, time
    generation, rank = int(os.environ["TORCHELASTIC_RESTART_COUNT"]) + 1, int(os.environ["RANK"])
    is_warm = "distroml.runtime.script.inside.restore.replay.session" in sys.modules and gc.get_freeze_count() > 0
    print("starts", rank, generation, "warm" if is_warm else "cold", *sys.argv[1:])
    assert generation != 3, "the folder is in use"
    import distroml, torch
    from distroml.runtime.script.inside import controller
    torch.distributed.init_process_group("gloo")
    distroml.log(square=-1, step=0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    state, resumed = controller.Inventory([model], [optimizer]), controller.recovery.steer()
    for step in range(resumed.step if resumed else 0, 10**6):
        controller.recovery.step_boundary(step, state, step)
        optimizer.zero_grad()
        model(torch.ones(2)).sum().backward()
        optimizer.step()
        distroml.log(square=step**2, step=step + 1)
        if (rank, step) == (0, 1):
            torch.save(model.state_dict(), "save-1.pt")
        time.sleep(0.2)
        if rank == 0 and os.path.exists(f"{os.environ['ORDERS']}/{generation}"):
            time.sleep(900) if generation == 2 else os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.timeout(3 * TIMEOUT_S)
async def test_a_standby_joins_a_hung_rank_goes_and_a_failed_newcomer_restarts_all(
    job, tmp_path_factory
):
    orders = tmp_path_factory.mktemp("orders")
    fields = {"in_place": True, "on_restart": "--resume save-*.pt", "env": {"ORDERS": str(orders)}}
    # Otherwise rank 0 moves to another node if its hung process is slow to exit, and rank 1's standby no longer fits.
    await job.submit(LOOP, resources={"workers": 2, "one_node": True}, **fields)
    await job.workers(lambda worker: stands_by(worker) and worker["step"] > 5, TIMEOUT_S)
    (orders / "1").touch()
    await job.lines("starts 0 2 ", 1)
    reached = max(worker["step"] for worker in await job.workers(bool))
    await job.workers(lambda worker: worker["step"] > reached + 10, TIMEOUT_S)
    (series,) = (await job.client.metrics(job.id, name="square", to_step=reached + 2))["series"]
    assert series["values"] == [-1, *(step**2 for step in range(reached + 2))]

    (orders / "2").touch()
    assert sorted(await job.lines("starts ", 6)) == [
        "0 1 cold",
        "0 2 warm",
        "0 3 cold",
        "0 4 cold --resume save-1.pt",
        "1 1 cold",
        "1 4 warm --resume save-1.pt",
    ]
    died, hung, gave_up = await job.incidents()
    assert (died["steps_lost"], hung["cause"]["kind"], hung["cause"]["rank"]) == (0, "hang", 0)
    why = (
        "a new process failed on its way to the others' step: AssertionError: the folder is in use"
    )
    assert why in gave_up["reason"]
    assert await job.lines("distroml: all ranks restart from what the script has saved: ") == [why]
    assert not await job.lines("distroml: moved to .set-aside")

    await job.workers(lambda worker: 0 < worker["step"] < reached, TIMEOUT_S)
    await job.client.pause(job.id)
    await until_status(job.cluster, job.client, job.id, "PAUSED", timeout_s=60)
    assert not await job.lines("distroml: the script was asked to end")


@pytest.mark.parametrize(("script", "restarts"), [("python train.py", 0), ("sh run.sh", 1)])
async def test_a_kill_after_the_last_line_counts_only_where_more_follows(job, script, restarts):
    source = """
        import os, signal, socket
        from distroml.runtime.control.relay_wire import Channel, Done
        if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
            connection = socket.socket(socket.AF_UNIX)
            connection.connect("\\0" + os.environ["DISTROML_RELAY"])
            Channel(connection).send(Done())
            connection.recv(1)
            os.kill(int(os.environ.get("SHELL_PID", os.getpid())), signal.SIGKILL)
    """
    (job.code / "run.sh").write_text("SHELL_PID=$$ python train.py && echo evaluates")
    await job.submit(source, workers=2, script=script, in_place=True, standby=False)
    assert (await job.ended("COMPLETED"))["restarts"] == restarts


@pytest.mark.parametrize(
    ("source", "why"),
    [
        ("", "it does not train with Trainer, Lightning or Accelerate"),
        ("sys.modules['distroml'] = None; import torch", "its Python lacks the node's distroml"),
        ("import torch", "recovery in place cannot be loaded beside its torch 0.1"),
    ],
)
async def test_a_script_that_cannot_recover_in_place_runs_and_says_so_once(job, source, why):
    (job.code / "torch.py").write_text("__version__ = '0.1'")
    await job.submit(f"import sys; {source}", workers=2, in_place=True)
    await job.ended("COMPLETED")
    (said,) = await job.lines("distroml: this script does not recover in place, ", 1)
    assert said.startswith(f"and restarts after a failure: {why}")
