"""A script that logs to W&B's own library has a warm spare, keeps its survivor, and ends with torchrun's bits."""

import asyncio
import json
import re
from pathlib import Path

import pytest

from tests.deployments.tools import program
from tests.launcher.conftest import launch, port  # noqa: F401
from tests.launcher.launches import TORCHRUN, until
from tests.launcher.rendezvous.copies import kill_tree
from tests.runtime.integrations.trackers.wandb_server import ENTITY, KEY, WandbServer
from tests.standin import Host

pytestmark = pytest.mark.timeout(900)

SCRIPT = """
    import hashlib
    import torch
    import torch.distributed as dist
    import wandb

    import distroml

    torch.accelerator.set_device_index(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group(dist.get_default_backend_for_device("standin"))
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(16, 16).to("standin"))
    settings = wandb.Settings(disable_git=True, x_disable_stats=True, x_disable_meta=True, x_disable_machine_info=True,
                              x_save_requirements=False, x_service_wait=200, init_timeout=200, console="off")
    run = wandb.init(id=f"{os.environ['HOST']}-{rank}", project="p", config={"lr": 0.1}, settings=settings)
    wandb.watch(model, log_freq=1000)
    optimizer = torch.optim.AdamW(model.parameters(), lr=wandb.config.lr)
    for step in distroml.steps(8, every=1, model=model, optimizer=optimizer):
        if step == 5:
            say(f"rank {rank} waits in {os.getpid()}")
            wait_for(os.environ["GO"])
        optimizer.zero_grad()
        loss = model(torch.full([16], float(step + rank)).to("standin")).square().mean()
        loss.backward()
        optimizer.step()
        wandb.log({"at": step, "loss": loss.item()})
    say(f"result {rank} {hashlib.sha256(model.module.weight.detach().cpu().numpy().tobytes()).hexdigest()}")
    run.finish()
    dist.barrier()
    os._exit(0)  # plain torch may hang as it frees a Gloo group
"""


def train(launch, port, folder, variables):  # noqa: F811
    """Lose the host of rank 0, and return the output of that run and of an undisturbed one."""
    top = Path(program("wandb")).parents[1]
    site = next(top.glob("lib/python*/site-packages"), top)
    variables |= {"OMP_NUM_THREADS": "1", "GO": str(folder / "go"), "PYTHONUNBUFFERED": "1"}

    def on(name, gpus=1):
        return variables | Host(folder / name, gpus).environ(site) | {"HOST": name}

    own = {"DISTROML_RUN_KEY": bytes(range(32)).hex(), "DISTROML_REHEARSE_AFTER": "0"}
    line = f"--nnodes 2 --master-addr 127.0.0.1 --master-port {port} --node-rank"
    lost, stays, spare = (
        launch(f"{line} {at} script.py", SCRIPT, env=on(name) | own)
        for at, name in enumerate(["lost", "stays", "spare"])
    )
    until(lambda: "spare is warm" in stays.story or stays.process.poll() is not None, 500)
    assert "a spare is warm for whichever host is lost" in stays.story, stays.err
    kill_tree(lost.process.pid)
    until(lambda: "recovering" in stays.story)
    (folder / "go").touch()
    for host in (stays, spare):
        host.exits(0)
        assert "takes no snapshot" not in host.story
    line = "--standalone --nproc-per-node 2 script.py"
    (calm := launch(line, SCRIPT, by=TORCHRUN, env=on("calm", 2))).exits(0)
    return spare.out + stays.out, calm.out


async def test_only_real_steps_reach_the_service(launch, port, tmp_path):  # noqa: F811
    async with WandbServer() as server:
        variables = {"WANDB_BASE_URL": server.address, "WANDB_API_KEY": KEY, "WANDB_ENTITY": ENTITY}
        variables |= {"HOME": str(tmp_path), "WANDB_ERROR_REPORTING": "false"}
        out, calm = await asyncio.to_thread(train, launch, port, tmp_path, variables)

    def logged(name):
        rows = (json.loads(line) for _, line in sorted(server.runs[name].lines.items()))
        return [(row["at"], row["loss"]) for row in rows]

    assert sorted(re.findall("result .+", out)) == sorted(re.findall("result .+", calm)) != []
    assert len(set(re.findall("rank 1 waits in .+", out))) == 1
    assert sorted(server.runs) == ["calm-0", "calm-1", "lost-0", "spare-0", "stays-1"]
    assert logged("stays-1") == logged("calm-1")
    assert logged("spare-0") == logged("calm-0")[5:]
