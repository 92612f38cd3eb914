"""``distroml.steps`` runs under ``distroml-run`` on hollow GPUs, and resumes from memory after each fault."""

import pytest

from tests.hollow.runs import (
    BROKEN_GPU,
    FAULT_STEP,
    ONE_HOST,
    TWO_HOSTS,
    UNDISTURBED,
    WAIT_S,
    matrix,
)
from tests.launcher.launches import until
from tests.launcher.ranks.test_terminal import ready_standbys
from tests.launcher.rendezvous.copies import kill_tree

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

STEPS = 6
SCRIPT = f"""
    import contextlib

    import torch
    import torch.distributed as dist
    from torch.distributed.fsdp import fully_shard

    import distroml

    layout, device = sys.argv[1], torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    if layout != "without-set-device":
        torch.cuda.set_device(device)
    dist.init_process_group("nccl", timeout=TIMEOUT)
    model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 8)).to(device)
    if layout in ("fsdp2", "hsdp"):
        shape, names = ((2,), ("shard",)) if layout == "fsdp2" else ((2, 1), ("replicate", "shard"))
        mesh = dist.init_device_mesh("cuda", shape, mesh_dim_names=names)
        for module in (*model, model):
            fully_shard(module, mesh=mesh)
    else:
        model = torch.nn.parallel.DistributedDataParallel(model, device_ids=[device])
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    optimizer.param_groups[0]["lr"] = torch.tensor(0.1).to(device)

    @contextlib.contextmanager
    def on_device():
        with torch.cuda.device(device):  # or torch itself would open GPU 0
            yield

    @on_device()
    def train():
        optimizer.zero_grad(set_to_none=False)
        loss = model(torch.rand(4, 8, device=device)).square().mean()
        loss.backward()
        optimizer.step()
        loss.item()
        return loss.detach()

    def local(tensor):
        return getattr(tensor, "_local_tensor", tensor).detach()

    def addresses():
        tensors = [optimizer.param_groups[0]["lr"]]
        for weight in model.parameters():
            tensors += [weight, weight.grad, *optimizer.state[weight].values()]
        # A spare's process has slept, so it keeps its storages. Only a real graph would make it keep their addresses.
        if os.environ["HOLLOW_HOST"].endswith("host-2") and "DISTROML_REHEARSE_AFTER" in os.environ:
            return repr([(local(one).untyped_storage()._cdata, local(one).storage_offset()) for one in tensors])
        return repr([local(one).data_ptr() for one in tensors])

    def await_discard():
        import time
        from distroml.runtime.script.inside.groups.detachable.link import link

        while os.environ["TORCHELASTIC_RESTART_COUNT"] == "0" and not link.is_dry:
            time.sleep(0.05)

    losses = [train(), train()]  # the warm-up of a CUDA graph
    os.environ["CAPTURED"] = addresses()  # not a variable, which a snapshot would restore
    # Kernels compute nothing, but copies do. These two small tensors stand for the values of the state.
    marked = [weight := next(model.parameters()), optimizer.state[weight]["exp_avg"]]
    generator = torch.cuda.default_generators[device.index]
    offsets = [generator.get_offset()]
    for step in distroml.steps({STEPS}, every=1, model=model, optimizer=optimizer):
        begin_step(step)
        if step == {FAULT_STEP} and "awaits-discard" in sys.argv:
            await_discard()  # or its next collective would get NCCL's error first
        assert addresses() == os.environ["CAPTURED"]
        assert generator.get_offset() == offsets[-1]
        assert [loss.device for loss in losses] == [device] * (2 + step)
        assert not step or [local(one).cpu().unique().item() for one in marked] == [mark] * 2
        losses.append(train())
        mark = float(10 * step + rank * (layout == "fsdp2"))
        for one in marked:
            local(one).copy_(torch.full(local(one).shape, mark))
        offsets.append(generator.get_offset())
    dist.destroy_process_group()
"""


def check_resumes(run):
    run.disturb()
    run.ends()
    assert "takes no snapshots" not in run.err, run.err
    processes = run.steps(0)
    steps = [step for its in processes for step in its]
    if run.fault == UNDISTURBED:
        assert processes == [list(range(STEPS))]
        return
    # An abort ends the collective, so the script may go on until the next one.
    before = [list(range(end + 1)) for end in (FAULT_STEP, FAULT_STEP + 1)]
    # The last snapshot may still be on its way to the other host.
    after = [list(range(step, STEPS)) * run.can_continue for step in (FAULT_STEP - 1, FAULT_STEP)]
    assert steps in [first + second for first in before for second in after], run.err
    if run.fault in ("dead-link", "endless-collective"):
        assert [len(processes), len(run.steps(1))] == [1, 1], run.err


@matrix
@pytest.mark.parametrize("layout", ["ddp", "fsdp2", "hsdp"])
@pytest.mark.integration("fsdp2-two-hosts-lost-gpu")
def test_a_loop_resumes_from_memory(start, layout, hosts, fault):
    is_hopeless = hosts == ONE_HOST and fault in BROKEN_GPU  # further restarts would only take time
    line = "--max-restarts 1 " * is_hopeless + f"script.py {layout}"
    check_resumes(start(line, SCRIPT, hosts, fault))


WARM = {"DISTROML_REHEARSE_AFTER": "0"}


@pytest.mark.parametrize("layout", ["ddp", "fsdp2"])
def test_a_warm_spare_joins_a_survivor_that_nccl_has_told_nothing(start, layout):
    run = start(f"script.py {layout} awaits-discard", SCRIPT, TWO_HOSTS, env=WARM)
    run.has_warm_spare()
    kill_tree(run.launchers.pop(1).process.pid)
    until(lambda: "recovering" in run.story)
    (run.shared / "go").touch()
    run.ends()
    assert run.steps(0) == [[*range(FAULT_STEP + 1), *range(FAULT_STEP, STEPS)]], run.err
    assert run.steps(1) == [list(range(FAULT_STEP, STEPS))], run.err


def test_a_script_that_never_sets_its_device_stays_on_its_own_gpu(start):
    line = "script.py without-set-device"
    check_resumes(start(line, SCRIPT, ONE_HOST, "dead-peer"))


LATE_IMPORTS = """
    import torch
    import torch.distributed as dist

    torch.cuda.set_device(rank)
    dist.init_process_group("nccl", timeout=TIMEOUT)
    import allocating, asking

    assert (allocating.table.device.index, asking.rank) == (rank, rank)
    torch.compile(lambda x: x + dist.is_initialized(), backend="eager", fullgraph=True)(torch.ones(1))
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.ones(1))])
    for step in range(5):
        begin_step(step)
        dist.all_reduce(allocating.table)
        allocating.table.cpu()
        optimizer.step()
    dist.destroy_process_group()
"""


def test_a_standby_process_preloads_nothing_that_depends_on_its_gpu_or_rank(start, tmp_path):
    site = tmp_path / "site-packages"
    site.mkdir()
    (site / "allocating.py").write_text("import torch; table = torch.zeros(4, device='cuda')")
    (site / "asking.py").write_text(
        "import torch.distributed as dist; rank = dist.get_rank() if dist.is_initialized() else 0"
    )
    variables = {"PYTHONPATH": str(site)}
    run = start("script.py", LATE_IMPORTS, ONE_HOST, "dead-peer", env=variables)
    run.reaches_fault_step()
    with run.launchers[0].client() as client:
        until(lambda: len(ready_standbys(client)) == 2, WAIT_S)
    run.disturb()
    run.ends()
    assert "cold start" not in run.err
    assert [len(steps) for steps in run.steps(1)] == [FAULT_STEP + 1, 5]


def test_no_snapshot_follows_an_aborted_collective(start):
    """An abort ends a collective with garbage. With this setting, the script surely goes on until its next one."""
    variables = {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "2"}
    check_resumes(start("script.py ddp", SCRIPT, ONE_HOST, "dead-link", env=variables))
