"""A memory snapshot leaves the GPU for pinned memory on a side stream, and only the next update waits for it."""

import re

import pytest

from distroml.runtime.script.inside.injected import line
from distroml.runtime.script.inside.restore.rollback.staging import late, pinning, uploads
from tests.hollow.runs import FAULT_STEP, ONE_HOST, WAIT_S
from tests.launcher.launches import until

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
    loader = torch.utils.data.DataLoader(torch.ones(4, {WIDTH}), 2, num_workers=1, multiprocessing_context="fork")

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
    assert [call.target for call in copies if call.target != "device"] == ["pinned"] * 6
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


TENSORS, HOLDING_STEP, LARGE_BYTES = 1344, 5, 96 * 2**20
LLAMA = f"""
    import distroml, torch
    import torch.distributed as dist

    device = torch.device("cuda", rank)
    dist.init_process_group("gloo", timeout=TIMEOUT)
    # As many tensors as a Llama has with Adam's moments, and one of several pinned ranges.
    sizes = [{LARGE_BYTES // 4}, *[8192] * {TENSORS - 1}] if rank == 0 else [8192]
    model = torch.nn.ParameterList(torch.zeros(size, device=device) for size in sizes)
    optimizer = torch.optim.SGD(model.parameters())
    scaler = torch.amp.GradScaler()
    hold = Path(os.environ["HOLLOW_HOST"], "downloads-are-held")

    def mark(size):
        torch.empty(size, dtype=torch.uint8, device=device).copy_(torch.ones(size, dtype=torch.uint8))

    def has_queued_copies():
        lines = Path(os.environ["HOLLOW_NETWORK"], "calls").read_text().rpartition('"bytes":{ENDED},')[2]
        return any(f'"pid":{{os.getpid()}},' in one and '"bytes":{late.PART_BYTES},' in one for one in lines.splitlines())

    def train(step):
        optimizer.zero_grad()
        scaler.scale(model[-1].sum()).backward()
        while (step, rank) == ({HOLDING_STEP + 1}, 0) and not has_queued_copies():
            time.sleep(0.02)
        model[-1].grad.sum().item()
        dist.barrier()
        hold.unlink(missing_ok=True)
        optimizer.step()
        for index, weight in enumerate(model):  # kernels change nothing
            weight.data[-1:].copy_(torch.tensor([step + 1 + index / {TENSORS}]))
        model[-1].grad[-1:].copy_(torch.tensor([-1.0 - step]))
        scaler._scale.copy_(torch.tensor(step + 1.0))
        dist.barrier()

    for step in distroml.steps({STEPS}, every=1):
        if rank == 0:
            mark({BEGUN})
        begin_step(step)
        assert not attempt() or scaler.get_scale() == step
        train(step)
        if (step, rank) == ({HOLDING_STEP}, 0):
            hold.touch()
        if (step, rank, attempt()) == (7, 1, 0):
            os.kill(os.getpid(), signal.SIGKILL)
        dist.barrier()
        if rank == 0:
            mark({ENDED})
"""


@pytest.mark.slow
def test_a_large_state_neither_blocks_the_script_nor_is_restored_from_pageable_memory(start):
    run = start("--max-restarts 1 --no-standby script.py", LLAMA)
    run.disturb()
    run.ends()
    assert "the state of step 7 comes from memory" in run.out + run.err
    first, second = (
        [call for call in run.network.calls() if call.pid == context.pid]
        for context in run.network.calls("context")
        if context.rank == 0
    )
    assert not [call for call in first if call.name == "full"]
    # Only the mark's own copy makes the host wait, although the script has a scaler.
    snapshot = between(first, ENDED, BEGUN, step=HOLDING_STEP)
    assert [call.stream for call in snapshot if call.name == "synchronize"] == [0]
    step = between(first, BEGUN, ENDED, step=HOLDING_STEP + 1)
    ahead = max(call.bytes for call in step if (call.name, call.stream) == ("behind", 0))
    assert late.PART_BYTES <= ahead < LARGE_BYTES
    pinned = [call.bytes for call in first if call.name == "pin"]
    assert max(pinned) == pinning.RANGE_BYTES

    restoring = second[: next(at for at, call in enumerate(second) if call.bytes == BEGUN)]
    to_device = [call for call in restoring if (call.name, call.target) == ("copy", "device")]
    read = [call for call in to_device if call.source != "device" and call.bytes > 4]
    assert {call.source for call in read} == {"pinned"}
    assert len(read) >= TENSORS
    assert sum(call.name == "synchronize" for call in restoring) < 30


SURVIVING = f"""
    import distroml, torch
    import torch.distributed as dist

    torch.cuda.set_device(rank)
    dist.init_process_group("nccl", timeout=TIMEOUT)
    model = torch.nn.ParameterList([torch.zeros({LARGE_BYTES // 8}, device="cuda")])
    optimizer = torch.optim.SGD(model.parameters())
    scaler = torch.amp.GradScaler()
    scaler.scale(model[0].sum())

    def has_aborted():
        return '"abort"' in Path(os.environ["HOLLOW_NETWORK"], "calls").read_text()

    def write(value):  # kernels change nothing
        model[0].data[-1:].copy_(torch.tensor([value + 100 * rank]))
        scaler._scale.copy_(torch.tensor(value))

    write(0.0)
    for step in distroml.batches(range({STEPS}), every=1):
        begin_step(step - {HOLDING_STEP + 1 - FAULT_STEP})
        assert model[0][-1].item() == step + 100 * rank
        assert not has_aborted() or scaler._init_scale == {HOLDING_STEP}  # a load fills its tensor by a kernel
        is_lost = step == {HOLDING_STEP + 1} and not has_aborted()
        dist.all_reduce(torch.zeros(1, device="cuda"))
        if is_lost:
            while not has_aborted():
                time.sleep(0.02)
            write(-1.0)
            torch.empty({ENDED}, dtype=torch.uint8, device="cuda").copy_(torch.ones({ENDED}, dtype=torch.uint8))
        optimizer.step()
        write(step + 1.0)
        if step == {HOLDING_STEP} and not has_aborted():
            dist.barrier()
            Path(os.environ["HOLLOW_HOST"], "downloads-are-held").touch()
"""


@pytest.mark.slow
def test_an_abort_during_the_copies_leaves_the_snapshot_before_in_memory_that_stays_pinned(start):
    run = start("script.py", SURVIVING, ONE_HOST, "dead-link")
    run.disturb()
    until(lambda: [call.bytes for call in run.network.calls("copy")].count(ENDED) == 2, WAIT_S)
    run.hosts[0].downloads_are_held.unlink()
    run.ends()
    assert f"the state of step {HOLDING_STEP} comes from memory" in run.out + run.err
    assert [len(run.steps(rank)) for rank in (0, 1)] == [1, 1], run.err
    calls = run.network.calls()
    aborted = [call.name for call in calls].index("abort")
    before, after = (
        [call.bytes for call in part if call.name == "pin"]
        for part in (calls[:aborted], calls[aborted:])
    )
    assert sum(before) // LARGE_BYTES == 2  # two snapshots of each rank
    assert max(after) <= uploads.BUFFER_BYTES
    assert sum(after) < 5 * uploads.BUFFER_BYTES
    read = [call for call in calls[aborted:] if (call.source, call.target) == ("pinned", "device")]
    assert sum(call.bytes for call in read) >= LARGE_BYTES
    assert max(call.bytes for call in read) > uploads.BUFFER_BYTES  # straight from the arena
