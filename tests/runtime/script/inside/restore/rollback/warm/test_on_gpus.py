"""Faults at random moments change no bit of a marked loop on the stand-in for GPUs, and a failed link replaces no process.

``FAULTS`` is the number of faults in each run, and ``SEED`` chooses them.
"""

import os
import random
import signal
import time

import pytest

from tests.launcher.launches import TORCHRUN, until
from tests.standin import Host

pytestmark = pytest.mark.slow

FAULTS, SEED = int(os.environ.get("FAULTS", "4")), os.environ.get("SEED", "")
KINDS = ("link-fails", "link-garbles", "abort-hangs", "kill")
SETTLING_STEPS = 25
"""A process offers to stay after its first steps, and looks again each second."""
SCRIPT = """
    import hashlib

    import torch
    import torch.distributed as dist
    from torch.distributed.fsdp import fully_shard

    import distroml

    layout, control = sys.argv[1], Path(os.environ["CONTROL"])
    torch.use_deterministic_algorithms(True)
    torch.accelerator.set_device_index(rank)
    device = torch.device("standin", rank)
    dist.init_process_group("standinccl")
    torch.manual_seed(0)
    layers = torch.nn.Linear(16, 64), torch.nn.Dropout(0.1), torch.nn.Tanh(), torch.nn.Linear(64, 1)
    model = torch.nn.Sequential(*layers).to(device)
    if layout == "fsdp2":
        mesh = dist.init_device_mesh("standin", (dist.get_world_size(),))
        for module in (layers[0], layers[3], model):
            fully_shard(module, mesh=mesh)
    else:
        model = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    torch.manual_seed(rank)
    average = 0.0
    for step in distroml.batches(range(10**6), every=int(sys.argv[2])):
        say(f"rank {rank} begins step {step} in process {os.getpid()}")
        inputs = torch.rand(8, 16).to(device)
        loss = (model(inputs) - inputs.sum(1, keepdim=True)).square().mean()
        loss.backward()
        if layout == "fsdp2":  # DTensor's operators hold the GIL, which the stand-in's collectives need
            torch.accelerator.synchronize()
        optimizer.step()
        optimizer.zero_grad()
        total = loss.detach().clone()
        dist.all_reduce(total)
        average = 0.9 * average + total.item()
        with open(f"losses-{rank}.txt", "a") as file:
            file.write(f"{step} {average!r}\\n")
        if (control / f"end-at-{step}").exists():
            break
        time.sleep(float(os.environ["PAUSE_S"]))
    weights = [getattr(weight, "_local_tensor", weight).detach().cpu() for weight in model.parameters()]
    digest = hashlib.sha256(b"".join(weight.numpy().tobytes() for weight in weights)).hexdigest()
    Path(f"weights-{rank}.txt").write_text(digest)
    dist.destroy_process_group()
"""


def last_steps(run):
    """Return the last step that each rank has begun, with its process."""
    lines = (line.split() for line in run.out.rpartition("\n")[0].splitlines())
    return {int(words[1]): (int(words[4]), int(words[7])) for words in lines}


def trains_on(run, recoveries):
    """Wait until the ranks have recovered this often and could stay again, and return their processes."""

    def holds(condition):
        assert run.process.poll() is None, run.err
        return condition

    until(lambda: holds(run.story.count("training again") >= recoveries and last_steps(run)), 300)
    goal = min(last_steps(run).values())[0] + SETTLING_STEPS
    until(lambda: holds(min(last_steps(run).values())[0] >= goal))
    return {pid for _, pid in last_steps(run).values()}


@pytest.mark.timeout(300 + 120 * FAULTS)
@pytest.mark.parametrize(("layout", "ranks", "every"), [("ddp", 3, 1), ("fsdp2", 2, 4)])
def test_faults_at_random_moments_change_no_bit(launch, tmp_path, layout, ranks, every):
    chance, host = random.Random(layout + SEED), Host(tmp_path / "host", ranks)
    variables = host.environ() | {"CONTROL": str(tmp_path), "PAUSE_S": "0.05"}
    line = f"--nproc-per-node {ranks} script.py {layout} {every}"
    run = launch(f"--max-restarts {FAULTS} {line}", SCRIPT, env=variables)
    before = trains_on(run, 0)
    kinds = [*KINDS, *chance.choices(KINDS, (4, 4, 1, 1), k=FAULTS)][:FAULTS]
    for number, kind in enumerate(kinds, 1):
        time.sleep(chance.uniform(0, 1))
        if kind == "kill":
            os.kill(chance.choice(sorted(before)), signal.SIGKILL)
        elif kind == "abort-hangs":
            host.inject(kind)
            host.inject(chance.choice(KINDS[:2]))
        else:
            host.inject(kind)
        after = trains_on(run, number)
        stayed = before if kind.startswith("link") else set()
        assert before & after == stayed, f"fault {number}, {kind}: " + "".join(run.worker_logs())
        before = after
    (tmp_path / f"end-at-{min(last_steps(run).values())[0] + 2 * SETTLING_STEPS}").touch()
    run.exits(0)
    assert "differs" not in run.err
    calm = launch(f"--standalone {line}", SCRIPT, by=TORCHRUN, env=variables | {"PAUSE_S": "0"})
    assert calm.process.wait(120 + 10 * FAULTS) == 0, calm.err

    def results(one):
        return {path.name: path.read_text() for path in one.folder.glob("*.txt")}

    assert len(results(calm)) == 2 * ranks
    assert results(run) == results(calm)
