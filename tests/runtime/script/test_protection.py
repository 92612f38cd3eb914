"""What real nodes say of the cost of a failure, and how they end a recovery in place that cannot succeed."""

import asyncio
import os
import signal

import pytest

from distroml.cli.commands.jobs import show_job
from distroml.client import AsyncClient
from tests.runtime.script.test_jobs import cluster, job  # noqa: F401

# ruff: noqa: F811
pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(900)]

COSTS = "distroml: a failure now would cost "


async def forecast(job, loses, save_step, words=""):
    """Wait until the API of every node says this."""

    async def ask(url):
        async with AsyncClient([url]) as client:
            return (await client.job(job.id))["protection"]

    def fits(one):
        return one and (one["loses"], one["save_step"]) == (loses, save_step) and words in str(one)

    await job.cluster.until(
        lambda: asyncio.gather(*map(ask, job.cluster.urls)),
        lambda found: all(map(fits, found)),
        f"all nodes to say {loses}, {save_step} and {words!r}",
        timeout_s=200,
    )


async def kill(job, rank):
    os.kill((await job.workers(lambda one: one["pid"]))[rank]["pid"], signal.SIGKILL)


@pytest.mark.integration
async def test_the_shortest_job_gets_its_line(job):
    await job.submit("", 2)
    assert (await job.ended("COMPLETED"))["protection"] is None
    (line,) = await job.lines(COSTS, 1)
    assert line.startswith("everything: ")


@pytest.mark.integration
async def test_a_save_on_any_node_counts_once_it_is_finished(job, tmp_path_factory, capsys):
    source = """
        import os, time, distroml
        distroml.log(loss=1, step=7)
        if os.environ["RANK"] == "2":
            with open("state.bin", "wb", buffering=0) as file:
                file.write(b"half")
                print("saves")
                while not os.path.exists(os.environ["GO"]):
                    time.sleep(0.05)
            distroml.saved()
        while True:
            print("waits")
            time.sleep(0.5)
    """
    go = tmp_path_factory.mktemp("orders") / "go"
    await job.submit(source, 3, env={"GO": str(go)}, standby=False)
    await job.lines("saves", 1)
    await job.lines(f"{COSTS}everything", 1)
    await forecast(job, "everything", None)
    go.touch()
    await forecast(job, "steps_since_save", 7)
    await job.lines(f"{COSTS}the steps since the save of step 7", 1)
    show_job(await job.client.job(job.id))
    assert "would cost the steps since the save of step 7" in capsys.readouterr().out


@pytest.mark.integration
async def test_a_short_adapter_gets_its_line(job):
    job.id = (await job.client.submit({"steps": 2, "resources": {"workers": 2}}))["job_id"]
    await job.ended("COMPLETED")
    assert (await job.lines(COSTS, 1))[0].startswith("no step: ")


async def test_a_restart_shows_that_a_script_ignores_its_save(job):
    source = """
        import time, torch
        torch.distributed.init_process_group("gloo")
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
        optimizer = torch.optim.Adam(model.parameters())
        for step in range(1, 10**6):
            model(torch.ones(2)).sum().backward()
            optimizer.step()
            if (torch.distributed.get_rank(), step) == (0, 5):
                torch.save(model.state_dict(), "model.pt")
            time.sleep(0.1)
    """
    await job.submit(source, 2, in_place=True, standby=False)
    await forecast(job, "steps_since_save", 5, "not known whether it loads")
    await kill(job, 1)
    await forecast(job, "everything", None, "began at step 0")
    assert len(await job.lines("distroml: this script does not recover in place")) == 1


async def test_an_elastic_script_loses_no_step(job):
    source = """
        import time, distroml, torch
        model = torch.nn.Linear(2, 1)
        optimizer = torch.optim.Adam(model.parameters())
        for step in distroml.elastic(model, optimizer, save_every=5).steps(9):
            model(torch.ones(2)).sum().backward()
            optimizer.step()
            time.sleep(900 * (step == 7))
    """
    await job.submit(source, 2, standby=False, hang_limit_s=900)
    await forecast(job, "no_step", 5, "whose loss would cost the steps since the save of step 5")
    assert all(line.startswith("no step") for line in await job.lines(COSTS, 1))


TRAINER = """
    import time, torch, transformers
    class Model(torch.nn.Linear):
        def forward(self, x):
            time.sleep(900 * (trainer.state.global_step == 7))
            return {"loss": super().forward(x).sum()}
    arguments = transformers.TrainingArguments("out", max_steps=9, save_steps=5, use_cpu=True)
    trainer = transformers.Trainer(Model(2, 1), arguments, train_dataset=[{"x": torch.ones(2)}] * 99)
    trainer.train()
"""
LIGHTNING = """
    import time, lightning, torch
    class Model(lightning.LightningModule):
        def training_step(self, batch):
            time.sleep(900 * (self.global_step == 7))
            return self.net(batch).sum()
        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters())
    model = Model()
    model.net = torch.nn.Linear(2, 1)
    lightning.Trainer(max_epochs=2, logger=False).fit(model, torch.utils.data.DataLoader(torch.ones(5, 2)))
"""


@pytest.mark.frameworks
@pytest.mark.parametrize(
    ("source", "expected"),
    [
        (TRAINER, ("everything", None, "--resume_from_checkpoint")),
        (LIGHTNING, ("steps_since_save", 5)),
    ],
    ids=["trainer", "lightning"],
)
async def test_the_saves_of_frameworks(job, source, expected):
    await job.submit(source, standby=False, hang_limit_s=900)
    await forecast(job, *expected)


IN_PLACE = """
    import os, signal, time
    rank, orders = int(os.environ["RANK"]), os.environ["ORDERS"]
    if "DISTROML_JOINS" in os.environ and os.path.exists(f"{orders}/die"):
        os.kill(os.getpid(), signal.SIGKILL)
    if "DISTROML_JOINS" in os.environ and os.path.exists(f"{orders}/hang"):
        time.sleep(900)
    import torch
    from distroml.model.layout.obstacles import Obstacle
    from distroml.runtime.script.inside import log
    from distroml.runtime.script.inside import controller
    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    state, resumed = controller.Inventory([model], [optimizer]), controller.recovery.steer()
    socket = Obstacle("it holds a socket", "close it")
    saved = torch.load("save.pt") if os.path.exists("save.pt") else 0
    for step in range(resumed.step if resumed else saved, 10**6):
        controller.recovery.step_boundary(step, state, step)
        optimizer.zero_grad()
        model(torch.ones(2)).sum().backward()
        optimizer.step()
        if (rank, step + 1) == (0, 3):
            torch.save(3, "save.pt")
        log.at_risk("test", socket if os.path.exists(f"{orders}/{rank}") else None)
        time.sleep(0.2)
"""
RESTARTS = "distroml: all ranks restart from what the script has saved: "


async def test_in_place_through_a_risk_a_recovery_and_a_restart(job, tmp_path_factory):
    orders = tmp_path_factory.mktemp("orders")
    fields = {"in_place": True, "standby": False, "max_restarts": 1, "env": {"ORDERS": str(orders)}}
    await job.submit(IN_PLACE, 2, "torchrun --nnodes 2 --nproc-per-node 1 train.py", **fields)
    await forecast(job, "no_step", 3)
    (orders / "1").touch()
    await forecast(job, "steps_since_save", 3, "it holds a socket (on rank 1)")
    await job.lines("distroml: this script does not recover in place", 1)
    (orders / "1").unlink()

    await kill(job, 0)
    await job.lines("distroml: rank 0 recovers in place", 1)
    reached = (await job.incidents())[0]["highest_step"]
    await job.workers(lambda one: one["step"] > reached + 3)
    await forecast(job, "no_step", 3)

    (orders / "die").touch()
    await kill(job, 1)
    (why,) = await job.lines(RESTARTS, 1)
    assert why.startswith("attempt 3 to replace a lost rank failed")
    assert why in (await job.incidents())[-1]["reason"]
    await job.lines("distroml: resumed from step 3", 1)
    await forecast(job, "no_step", 3)


async def test_the_log_says_where_new_processes_hung(job, tmp_path_factory):
    orders = tmp_path_factory.mktemp("orders")
    (orders / "hang").touch()
    fields = {"in_place": True, "standby": False, "hang_limit_s": 8, "env": {"ORDERS": str(orders)}}
    await job.submit(IN_PLACE, 2, **fields)
    await forecast(job, "no_step", 3)
    await kill(job, 1)
    (why,) = await job.lines(RESTARTS, 1)
    assert why.startswith("attempt 2 to replace a lost rank failed")
    assert why.endswith("train.py:7 in <module>")
