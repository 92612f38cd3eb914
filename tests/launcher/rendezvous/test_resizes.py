"""A marked loop without checkpoint code goes on without a lost host, and takes it back."""

import contextlib
import itertools
import re

import pytest

from distroml.launcher.rendezvous.network import bound
from tests.launcher.launches import story_in
from tests.launcher.rendezvous.copies import Copies
from tests.suite.scratch import scratch_directory

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]

EVERY = 7
SCRIPT = f"""
import os, time
import torch, torch.distributed as dist
import distroml

dist.init_process_group("gloo")
rank, world = dist.get_rank(), dist.get_world_size()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=1e-12, momentum=0.9)
rows = range(40_000)
sampler = torch.utils.data.DistributedSampler(rows, shuffle=False)
loader = torch.utils.data.DataLoader(rows, 2, sampler=sampler)
step = 0
for numbers in distroml.batches(loader, every={EVERY}):
    model(numbers[:, None].float()).mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    step += 1
    os.write(1, f"step {{step}} on {{world}}: {{numbers.tolist()}}\\n".encode())
    time.sleep(0.1)
"""


def test_a_run_shrinks_to_its_snapshot_and_grows_without_losing_a_step():
    with (
        scratch_directory() as directory,
        contextlib.closing(Copies(directory)) as copies,
        bound("127.0.0.1", 0) as reserved,
    ):
        (copies.directory / "train.py").write_text(SCRIPT)
        words = f"--nnodes 1:2 --keep-batch-of 2 --no-standby --master-addr 127.0.0.1 --master-port {reserved.getsockname()[1]}"

        def start(name, number):
            copies.start(name, f"{words} --node-rank {number}", GLOO_SOCKET_IFNAME="lo")

        start("a", 0), start("b", 1)
        copies.says(
            "a", "shrink from 2 to 1 rank and go on from its snapshot, with the same global"
        )
        copies.says("a", f"step {3 * EVERY} on 2")
        copies.kill("b")
        copies.says("a", "training again")
        start("b2", 1)
        copies.says("a", "training again", times=2)
        output = copies.output("a")

    steps = [(int(step), int(world), batch) for step, world, batch in re.findall(r"step (\d+) on (\d): (.*)\n", output)]  # fmt: skip
    for step, world, batch in steps:
        assert batch == str([*range(4 * step - 4, 4 * step, world)])
    moves = [
        (old, new) for old, new in itertools.pairwise(steps) if new[:2] != (old[0] + 1, old[1])
    ]
    (lost, shrunk), (last, grown) = moves
    assert (shrunk[1], grown[1]) == (1, 2)
    assert lost[0] - 2 * EVERY < shrunk[0] <= lost[0] + 1
    assert grown[0] == last[0] + 1
    assert re.search(r"the run grows from 1 to 2 hosts, with \S+ \(node rank 1\)", story_in(output))
