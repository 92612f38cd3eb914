"""W&B's own library hears nothing of a rehearsal or of a discarded step, and gets each real step once."""

import asyncio
import json
from pathlib import Path

import pytest

from tests.deployments.tools import program
from tests.runtime.integrations.trackers.wandb_server import ENTITY, KEY, WandbServer
from tests.runtime.script.inside.injected.standby.sandbox.conftest import run  # noqa: F401

pytestmark = pytest.mark.timeout(600)

INIT = """
    import argparse, wandb
    from wandb import init
    settings = wandb.Settings(disable_git=True, x_disable_stats=True, x_disable_meta=True, x_disable_machine_info=True,
                              x_save_requirements=False, x_service_wait=200, init_timeout=200)
    run = init(id="r", project="p", config=argparse.Namespace(lr=0.5), settings=settings)
    wandb.config.update({"layers": 2})
    assert isinstance(run, wandb.Run) and wandb.run and wandb.run is not None
    assert (run.id, wandb.config.lr, run.config["layers"], dict(run.config)) == ("r", 0.5, 2, {"lr": 0.5, "layers": 2})
    log = wandb.log
    def step(loss):
        log({"loss": loss})
        run.log({"norm": loss})
        wandb.run.summary[f"saw {loss}"] = True
"""


async def execute(run, *parts):  # noqa: F811
    top = Path(program("wandb")).parents[1]
    site = next(top.glob("lib/python*/site-packages"), top)
    async with WandbServer() as server:
        variables = {"WANDB_BASE_URL": server.address, "WANDB_API_KEY": KEY, "WANDB_ENTITY": ENTITY}
        variables |= {"HOME": str(run.top), "WANDB_ERROR_REPORTING": "false"}
        first = f"sys.path.insert(0, {str(site)!r})"
        return await asyncio.to_thread(run.execute, first, *parts, **variables), server


def history(server):
    (stored,) = server.runs.values()
    rows = [json.loads(stored.lines[number]) for number in range(len(stored.lines))]
    assert not [key for key in stored.summary if "666" in key]
    assert json.loads(stored.fields["config"])["layers"]["value"] == 2
    return [(row["_step"], row.get("loss", row.get("norm"))) for row in rows]


async def test_a_rehearsal_that_is_not_released_leaves_no_trace(run):  # noqa: F811
    before = run.state()
    outcome, server = await execute(
        run, "enter()", INIT, "sandbox.begin_steps(); step(666); sandbox.end_steps(); os._exit(0)"
    )
    assert (outcome.code, outcome.refusals, server.requests, run.state()) == (0, [], 0, before), (
        outcome
    )


async def test_a_rehearsal_starts_its_run_at_the_release(run):  # noqa: F811
    steps = "sandbox.begin_steps(); step(666); sandbox.leave(); step(1); wandb.finish()"
    outcome, server = await execute(run, "enter()", INIT, steps)
    assert (outcome.code, outcome.refusals) == (0, []), outcome
    assert history(server) == [(0, 1), (1, 1)]


async def test_a_survivor_keeps_its_run_without_the_discarded_step(run):  # noqa: F811
    outcome, server = await execute(
        run,
        INIT,
        """
        import time
        sandbox.watch(); step(1)
        assert sandbox.obstacle() is None
        discard(); step(666)
        time.sleep(6)  # its own threads ask its service for news every five seconds
        sandbox.leave(); step(2); wandb.finish()
        """,
    )
    assert (outcome.code, outcome.refusals) == (0, []), outcome
    assert history(server) == [(0, 1), (1, 1), (2, 2), (3, 2)]
