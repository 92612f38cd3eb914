"""A memory snapshot leaves the GPU for pinned memory on a side stream, and only the next update waits for it."""

import re

import pytest

from distroml.runtime.script.inside.injected import line

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]

STEPS, WIDTH = 8, 256
WEIGHT_BYTES = 4 * WIDTH**2
BEGUN, UPDATING, ENDED = 11, 12, 13
"""The sizes of copies with which the script marks its place in the log."""
SCRIPT = f"""
    import distroml, torch
    import torch.distributed as dist

    device = torch.device("cuda", rank)  # it never chooses its device, like many scripts
    dist.init_process_group("gloo", timeout=TIMEOUT)
    model = torch.nn.Linear({WIDTH}, {WIDTH}, bias=False, device=device)
    optimizer = torch.optim.SGD(model.parameters())
    loader = torch.utils.data.DataLoader(torch.ones(4, {WIDTH}), 2, num_workers=1)

    def mark(size):
        torch.empty(size, dtype=torch.uint8, device=device).copy_(torch.ones(size, dtype=torch.uint8))

    for step, batch in distroml.steps({STEPS}, every=1, batches=loader, model=model):
        mark({BEGUN})
        begin_step(step)
        model(batch.to(device)).sum().backward()
        mark({UPDATING})
        optimizer.step()
        optimizer.zero_grad()
        model.weight.data[-1, -1:].copy_(torch.tensor([100.0 * rank + step + 1]))  # kernels change nothing
        if (step, rank, attempt()) == (6, 1, 0):
            os.kill(os.getpid(), signal.SIGKILL)
        mark({ENDED})
    say(f"rank {{rank}} ends with {{model.weight[-1, -1].item()}}")
"""


def between(calls, first, last, step):
    """Return the calls from a step's mark ``first`` to the next mark ``last``."""
    marks = [(at, call.bytes) for at, call in enumerate(calls) if call.name == "copy"]
    begin = [at for at, size in marks if size == first][step]
    return calls[begin + 1 : next(at for at, size in marks if size == last and at > begin)]


def test_only_the_next_update_waits_for_a_routine_snapshot(start):
    run = start("--max-restarts 1 --no-standby script.py", SCRIPT)
    run.disturb()
    run.ends()
    assert "the state of step 6 comes from memory" in run.out + run.err
    assert "rank 1 ends with 108.0" in run.out
    pid = next(call.pid for call in run.network.calls("context") if call.rank == 1)
    calls = [call for call in run.network.calls() if call.pid == pid]
    copies = [call for call in calls if (call.source, call.bytes) == ("device", WEIGHT_BYTES)]
    assert [call.target for call in copies] == ["pinned"] * 6
    (side,) = {call.stream for call in copies}
    assert side != 0

    def waits(calls):
        return [call for call in calls if (call.stream, call.other_stream) == (0, side)]

    snapshot = between(calls, ENDED, BEGUN, step=4)
    copied = [call.bytes for call in snapshot].index(WEIGHT_BYTES)
    assert not waits([*snapshot[copied:], *between(calls, BEGUN, UPDATING, step=5)])
    assert len(waits(between(calls, UPDATING, ENDED, step=5))) == 1
    assert "pin" not in {call.name for call in snapshot}
    # The mark's own copy from pageable memory makes the host wait once.
    assert [call.stream for call in snapshot if call.name == "synchronize"] == [0]


PREFETCHING = f"""
    import distroml, torch
    import torch.distributed as dist

    device = torch.device("cuda", rank)
    dist.init_process_group("gloo", timeout=TIMEOUT)
    torch.use_deterministic_algorithms(True)
    model = torch.nn.Linear({WIDTH}, {WIDTH}, bias=False, device=device)
    optimizer = torch.optim.SGD(model.parameters())
    data = torch.arange(10.0).pin_memory()

    def has_weighed():
        records = Path(os.environ["{line.DIRECTORY}"], "{line.MEMORY}").glob(f"{{rank}}.*.7.digests")
        return any(b"weights" in path.read_bytes() for path in records)

    for step, batch in distroml.batches(enumerate(row.to(device, non_blocking=True) for row in data), every=3):
        begin_step(step)
        optimizer.step()
        while (step, attempt()) == (9, 0) and not has_weighed():
            time.sleep(0.02)
        dist.barrier()
        if (step, rank, attempt()) == (9, 1, 0):
            os.kill(os.getpid(), signal.SIGKILL)
        dist.barrier()
"""


@pytest.mark.slow
def test_batches_and_weights_on_a_gpu_are_digested_there(start):
    run = start("--max-restarts 1 --no-standby script.py", PREFETCHING)
    run.disturb()
    run.ends()
    assert re.search(r"the last batch, 1 batch of step \d and the weights .* on all ranks", run.err)
    assert len({call.gpu for call in run.network.calls("context") if call.rank == 1}) == 1
