"""The healthy ranks of a marked loop on hollow GPUs keep their processes, with torch's default timers."""

import re
import signal

import pytest

from tests.hollow.building import python
from tests.hollow.runs import FAULT_STEP, ONE_HOST, TWO_HOSTS, WAIT_S
from tests.launcher.launches import TORCHRUN, until
from tests.launcher.rendezvous.copies import kill_tree

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

STEPS = 6
SCRIPT = f"""
    import ctypes
    from unittest import mock

    import torch
    import torch.distributed as dist
    from torch.distributed.fsdp import fully_shard

    import distroml

    habits, device = sys.argv[1:], torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
    options = {{"device_id": device}} if "device-id" in habits else {{}}
    dist.init_process_group("nccl2" if "nccl2" in habits else "nccl", timeout=TIMEOUT, **options)
    model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 8)).to(device)
    if "hsdp" in habits:
        mesh = dist.init_device_mesh("cuda", (1, 2), mesh_dim_names=("replicate", "shard"))
        for module in (*model, model):
            fully_shard(module, mesh=mesh)
    else:
        model = torch.nn.parallel.DistributedDataParallel(model, device_ids=[device])
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    graph = torch.cuda.CUDAGraph() if "graph" in habits else None
    # Kernels compute nothing, but copies do. This tensor stands for the values of the state.
    weight = next(model.parameters())
    marked = getattr(weight, "_local_tensor", weight).detach()
    for step in distroml.batches(range({STEPS}), every=1):
        begin_step(step)
        assert not step or marked.cpu().unique().item() == step
        if "barrier" in habits:
            dist.barrier(async_op=True).wait()
        if "captures" in habits and step == 1:  # hollow GPUs cannot capture
            with mock.patch("torch.cuda.is_current_stream_capturing", return_value=True):
                dist.all_reduce(torch.zeros(1, device=device))
        if "holds-gil" in habits and (step, rank) == ({FAULT_STEP}, 1) and not attempt():
            dist.all_reduce(torch.zeros(1, device=device))
            ctypes.PyDLL(None).pause()
        loss = model(torch.rand(4, 8, device=device)).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        loss.item()
        marked.copy_(torch.full(marked.shape, step + 1.0))
    dist.destroy_process_group()
"""


def stay(run, rank):
    """Return whether one process has made all steps of a rank."""
    first, *others = run.steps(rank)
    return not others and (first[0], first[-1]) == (0, STEPS - 1)


@pytest.mark.parametrize(
    "habits", ["ddp", "device-id", "hsdp device-id", "barrier", "graph", "nccl2"]
)
@pytest.mark.integration("hsdp device-id")
def test_a_failed_link_replaces_no_process(start, habits):
    run = start(f"script.py {habits}", SCRIPT, ONE_HOST, "dead-link")
    run.disturb()
    run.ends()
    assert [stay(run, 0), stay(run, 1)] == [True, True], run.out + run.err
    assert "lost the connection to a peer" in run.story
    assert "NVLink errors" in run.story
    # Under torchrun too, torch warns of a barrier in a group without `device_id`.
    assert re.findall(r"UserWarning: (\w+)", run.err) == ["barrier"] * (habits == "barrier")
    assert {(call.blocking, call.nvls) for call in run.network.calls("connect")} == {(False, "")}


def restart(run):
    """Return whether all ranks have gone on from the fault's step in new processes."""
    later = [run.steps(rank)[1:] for rank in range(2)]
    return later == [[list(range(FAULT_STEP, STEPS))]] * 2


def test_a_survivor_that_nccl_has_told_of_a_lost_host_joins_the_warm_spare(start):
    variables = {"DISTROML_REHEARSE_AFTER": "0"}
    run = start("script.py device-id", SCRIPT, TWO_HOSTS, env=variables)
    run.has_warm_spare()
    before = len(run.network.calls("all_reduce"))
    with run.hosts[1].busy(0):
        run.disturb()
        until(lambda: len(run.network.calls("all_reduce")) > before)
        lost = run.launchers.pop(1)
        lost.process.send_signal(signal.SIGSTOP)  # or its closed connections would tell first
        kill_tree(int(lost.out.split()[-1]))
        until(lambda: "ncclRemoteError" in run.err)
        kill_tree(lost.process.pid)
    run.ends()
    assert stay(run, 0), run.out + run.err


def test_all_ranks_restart_if_an_abort_hangs(start):
    run = start("script.py", SCRIPT, ONE_HOST, "dead-link")
    run.hosts[0].hang_abort()
    run.disturb()
    run.ends()
    assert restart(run), run.out + run.err


@pytest.mark.parametrize(
    ("habits", "variables"),
    [
        ("captures", {}),
        ("holds-gil", {}),
        ("ddp", {"TORCH_NCCL_USE_COMM_NONBLOCKING": "0"}),
    ],
    ids=["captures", "holds-gil", "blocking"],
)
def test_ranks_that_cannot_stay_restart_after_a_failed_link(start, habits, variables):
    run = start(f"script.py {habits}", SCRIPT, ONE_HOST, "dead-link", env=variables)
    run.disturb()
    run.ends()
    assert restart(run), run.out + run.err
    assert "lost the connection to a peer" in run.story
    assert {call.blocking for call in run.network.calls("connect")} == {bool(variables)}


def test_a_link_that_fails_again_at_once_is_not_blamed_on_the_survivors(start):
    run = start("--max-restarts 2 script.py", SCRIPT, ONE_HOST)
    run.reaches_fault_step()
    run.hosts[0].cut_link()
    run.disturb()
    until(lambda: run.story.count("recovering") == 2, WAIT_S)
    assert "warm process" not in run.story


EXCHANGES = """
    import torch
    import torch.distributed as dist
    import torch.distributed._functional_collectives as functional

    import distroml

    torch.cuda.set_device(device := torch.device("cuda", rank))
    dist.init_process_group("nccl")

    def numbers(*shape):
        return (torch.arange(torch.Size(shape).numel()).view(shape) + 100.0 * rank).to(device)

    def empty(*shape):
        return torch.empty(shape, device=device)

    dist.all_to_all_single(equal := empty(4, 2), numbers(4, 2))
    sent, received = [([1, 2], [1, 0]), ([0, 3], [2, 3])][rank]
    dist.all_to_all_single(unequal := empty(sum(received), 2), numbers(3, 2), received, sent, async_op=True).wait()
    dist.all_to_all(listed := [empty(2), empty(2)], list(numbers(2, 2)))
    dist.gather(numbers(3), (gathered := [empty(3), empty(3)] * rank) or None, dst=1)
    dist.scatter(scattered := empty(3), None if rank else list(numbers(2, 3)), src=0)
    traced = functional.wait_tensor(functional.all_to_all_single(numbers(2), None, None, dist.group.WORLD))
    try:
        dist.all_to_all_single(empty(3), numbers(3))
    except RuntimeError as error:
        say(f"{rank} {error}")
    say(f"{rank} {[one.cpu().tolist() for one in (equal, unequal, *listed, *gathered, scattered, traced)]}")
    dist.destroy_process_group()
"""


def test_exchanges_on_a_nonblocking_communicator_give_what_they_give_under_torchrun(
    start, launch, tmp_path
):
    run = start("script.py", EXCHANGES)
    run.ends()
    assert not any(call.blocking for call in run.network.calls("connect"))
    line, environ = "--standalone --nproc-per-node 2 script.py", run.hosts[0].environ()
    peer = launch(line, EXCHANGES, by=TORCHRUN, python=python(), env=environ)
    peer.exits(0)
    assert len(peer.out.splitlines()) == 4
    assert sorted(run.out.splitlines()) == sorted(peer.out.splitlines())
