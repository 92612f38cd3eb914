"""What a job with ``in_place`` does around its script on real nodes: standby processes, hangs, pauses, and restarts with a reason."""

import pytest

from tests.integration.jobs import until_status
from tests.runtime.script.test_jobs import cluster, job, stands_by  # noqa: F401

# ruff: noqa: F811
pytestmark = [pytest.mark.slow, pytest.mark.integration, pytest.mark.asyncio(loop_scope="module")]

TIMEOUT_S = 400
LOOP = """
    import os, signal, sys, time, torch
    TOP
    import distroml
    from distroml.runtime.script.in_place import steps
    torch.distributed.init_process_group("gloo")
    rank, generation = torch.distributed.get_rank(), int(os.environ["TORCHELASTIC_RESTART_COUNT"]) + 1
    print("starts", rank, generation, *sys.argv[1:])
    distroml.log(square=-1, step=0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    state, resumed = steps.State([model], [optimizer]), steps.steer()
    for step in range(resumed.step if resumed else 0, STEPS):
        steps.top_of_step(step, state, step)
        optimizer.zero_grad()
        model(torch.ones(2)).sum().backward()
        optimizer.step()
        distroml.log(square=step**2, step=step + 1)
        if (rank, step) == (0, 1):
            torch.save(model.state_dict(), "save-1.pt")
        time.sleep(0.1)
        BODY
"""
RESUMES = {"workers": 2, "in_place": True, "on_restart": "--resume save-*.pt"}


def loop(steps, top="pass", body="pass"):
    return LOOP.replace("STEPS", str(steps)).replace("TOP", top).replace("BODY", body)


async def in_generation(job, number):
    def trains(view):
        return view["generation"] == number and view["status"] in ("RUNNING", "COMPLETED")

    await job.cluster.until(
        lambda: job.client.job(job.id), trains, "the ranks", timeout_s=TIMEOUT_S
    )


@pytest.mark.timeout(1500)
async def test_a_standby_joins_a_hung_rank_is_replaced_and_a_pause_restarts(job, tmp_path_factory):
    orders = tmp_path_factory.mktemp("orders")
    body = f"""if rank == 0 and os.path.exists(order := f"{orders}/{{generation}}"):
            time.sleep(900) if generation == 2 else os.kill(os.getpid(), signal.SIGKILL)"""
    await job.submit(loop(10**6, body=body), **RESUMES)
    await job.workers(
        timeout_s=TIMEOUT_S, condition=lambda worker: stands_by(worker) and worker["step"] > 5
    )
    (orders / "1").touch()
    await job.lines("distroml: the standby process takes over", 1)
    await in_generation(job, 2)
    reached = (await job.workers(bool))[0]["step"]
    await job.workers(timeout_s=TIMEOUT_S, condition=lambda worker: worker["step"] > reached + 10)
    (orders / "2").touch()
    await in_generation(job, 3)
    assert [(one["cause"]["kind"], one["cause"]["rank"]) for one in await job.incidents()] == [
        ("exit", 0),
        ("hang", 0),
    ]
    reached = (await job.workers(bool))[0]["step"]
    await job.workers(timeout_s=TIMEOUT_S, condition=lambda worker: worker["step"] > reached + 5)
    assert sorted(await job.lines("starts ", 4)) == ["0 1", "0 2", "0 3", "1 1"]
    (series,) = (await job.client.metrics(job.id, name="square", to_step=reached))["series"]
    assert series["values"] == [-1, *(step**2 for step in range(reached))]

    await job.client.pause(job.id)
    await until_status(job.cluster, job.client, job.id, "PAUSED", timeout_s=60)
    await job.client.resume(job.id)
    await in_generation(job, 4)
    assert await job.lines("starts 0 4 ", 1) == ["--resume save-1.pt"]
    await job.client.stop(job.id)
    await job.ended("CANCELLED")
    assert not await job.lines("distroml: the script was asked to end")


@pytest.mark.timeout(900)
async def test_a_newcomer_that_fails_at_its_top_makes_all_restart(job):
    top = """assert sys.argv[1:] or not os.path.exists("save-1.pt"), "the folder is in use\""""
    body = "(rank, step, generation) == (1, 8, 1) and os.kill(os.getpid(), signal.SIGKILL)"
    await job.submit(loop(10, top, body), standby=False, **RESUMES)
    await in_generation(job, 3)
    await job.ended("COMPLETED")
    why = (
        "a new process failed on its way to the others' step: AssertionError: the folder is in use"
    )
    assert why in (await job.incidents())[1]["reason"]
    assert await job.lines("distroml: all ranks restart from what the script has saved: ", 1) == [
        why
    ]
    assert await job.lines("starts 0 3 ", 1) == ["--resume save-1.pt"]


@pytest.mark.parametrize(("script", "restarts"), [("python train.py", 0), ("sh run.sh", 1)])
async def test_a_kill_after_the_last_line_counts_only_where_more_follows(job, script, restarts):
    source = """
        import os, signal, socket
        from distroml.runtime.script.relay_wire import Channel, Done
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
