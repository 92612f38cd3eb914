"""A spare host rehearses as the ranks of another, and has a process ready for whichever it takes."""

import contextlib
import re
import signal
from pathlib import Path

import pytest

from distroml.common.host.process_tree import descendants_of, read_proc
from distroml.launcher.ranks.successors import are_awaited
from distroml.launcher.rendezvous.network import bound
from tests.launcher.launches import TORCHRUN, until
from tests.launcher.rendezvous.copies import Copies, kill_tree
from tests.launcher.state.conftest import results_in, updates_in
from tests.launcher.state.test_frameworks import program_of
from tests.standin import Host
from tests.suite.scratch import scratch_directory

SCRIPT = """
import os, pathlib, time
from distroml.runtime.script.inside import rehearsal

rank = os.environ["RANK"]
if rehearsal.is_rehearsing():
    assert rehearsal.recording() == rank.encode()
    print("only a rehearsal prints this")
    while not pathlib.Path("may-be-warm").exists():
        time.sleep(0.05)
    rehearsal.await_release()
rehearsal.offer(rank.encode())
print("rank {RANK} of {WORLD_SIZE} meets as {LOCAL_RANK} of host {GROUP_RANK}, role {ROLE_RANK}".format_map(os.environ), f"in {os.getpid()}", flush=True)
while not pathlib.Path("finish").exists():
    time.sleep(0.1)
"""


def worker(node, rank, readiness=None):
    spare = readiness and {"generation": 1, "rank": rank, "readiness": readiness}
    phase = "SPARE" if readiness else "TRAINING"
    return {"node": node, "rank": rank, "current": not readiness, "phase": phase, "spare": spare}


@pytest.mark.parametrize(
    ("spare", "staying", "waits"),
    [
        ((1, "warm"), "abc", True),
        ((0, "rehearsing"), "abc", True),
        ((0, "warm"), "abc", False),
        ((0, "cold"), "abc", False),
        ((1, "cold"), "abc", False),
        ((0, "rehearsing"), "ab", False),
    ],
)
def test_sigterm_waits_only_for_a_spare_that_can_become_warm(spare, staying, waits):
    workers = [worker("a", 0), worker("b", 1), worker("c", *spare)]
    assert are_awaited(workers, "a", staying) == waits
    workers[1]["phase"] = "PARKED"
    assert not are_awaited(workers, "a", staying)


@pytest.mark.slow
def test_a_spare_rehearses_as_a_host_that_has_received_sigterm():
    with (
        scratch_directory() as directory,
        contextlib.closing(Copies(directory)) as copies,
        bound("127.0.0.1", 0) as reserved,
    ):
        (copies.directory / "train.py").write_text(SCRIPT)
        words = f"--nnodes 2 --nproc-per-node 2 --shutdown-timeout 600 --master-addr 127.0.0.1 --master-port {reserved.getsockname()[1]}"
        for number, name in enumerate("abc"):
            copies.start(name, f"{words} --node-rank {number}", DISTROML_REHEARSE_AFTER="0")

        def spares():
            with copies.client("b") as client:
                found = (one["spare"] for one in client.workers()["workers"])
                return sorted((one["rank"], one["readiness"]) for one in found if one)

        def scripts():
            started = descendants_of(copies.processes["c"].pid, set())
            return {
                pid for pid in started if b"train.py" in read_proc(Path(f"/proc/{pid}/cmdline"))
            }

        copies.until("the guess", lambda: spares() == [(2, "rehearsing"), (3, "rehearsing")])
        copies.processes["a"].send_signal(signal.SIGTERM)
        copies.until("the news", lambda: spares() == [(0, "rehearsing"), (1, "rehearsing")])
        assert copies.processes["a"].poll() is None
        assert not copies.ranks("c")
        copies.until("two processes for each rank", lambda: len(scripts()) == 4)
        prepared = scripts()
        (copies.directory / "may-be-warm").touch()
        assert copies.exit_codes("a") == [1]

        copies.says("c", "meets as", times=2)
        starts = sorted(re.findall(r"rank (.+) in (\d+)", copies.output("c")))
        assert [place for place, _ in starts] == [
            f"{rank} of 4 meets as {rank} of host 0, role {rank}" for rank in (0, 1)
        ]
        assert {int(pid) for _, pid in starts} < prepared
        assert copies.finish("b", "c") == [0, 0]
        assert "only a rehearsal" not in "".join(map(copies.output, "abc"))


@pytest.mark.slow
@pytest.mark.frameworks
@pytest.mark.timeout(600)
@pytest.mark.parametrize("lost", [1, 0])
def test_a_warm_spare_takes_the_rank_of_whichever_host_is_lost_in_place(
    launch, port, tmp_path, lost
):
    program, variables = program_of("accelerate"), {"OMP_NUM_THREADS": "1"}
    own = {"DISTROML_RUN_KEY": bytes(range(32)).hex(), "XDG_CACHE_HOME": str(tmp_path)}
    own |= {"AWAITS_KILL": f"{lost}:5", "DISTROML_REHEARSE_AFTER": "0"}
    line = f"--in-place --nnodes 2 --master-addr 127.0.0.1 --master-port {port} --node-rank"
    hosts = [
        launch(f"{line} {number} {program}", "", env=variables | own, cwd=tmp_path)
        for number in range(3)
    ]

    def logged():
        return "".join(hosts[2].worker_logs())

    hosts[lost].prints("awaits its kill")
    until(lambda: "a spare is warm for whichever host is lost" in hosts[0].story, 300)
    until(lambda: all("any one host" in host.story for host in hosts))
    kill_tree(hosts[lost].process.pid)
    start = until(lambda: re.search(r"distroml: (.* takes over|cold start.*)", logged()))[1]
    assert start == "the standby process that has rehearsed takes over"
    for host in (hosts[1 - lost], hosts[2]):
        host.exits(0)
    (
        calm := launch(f"--standalone --nproc-per-node 2 {program}", "", by=TORCHRUN, env=variables)
    ).exits(0)
    outputs = [host.out for host in hosts]
    assert results_in(*outputs) == results_in(calm.out) != []
    assert set(updates_in(*outputs)) == set(updates_in(calm.out))


LOOP = """
    import hashlib
    import torch
    import torch.distributed as dist
    from torch.distributed.fsdp import fully_shard

    import distroml

    device = torch.accelerator.current_accelerator(check_available=True) or "cpu"
    dist.init_process_group(dist.get_default_backend_for_device(device))
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(131, 131) for _ in range(3))).to(device)
    model[1].requires_grad_(False)
    initial = model[2].weight.detach().clone()
    if sys.argv[1] == "fsdp2":
        for module in (*model, model):
            fully_shard(module)
    else:
        model = torch.nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=sys.argv[1] == "views")
    optimizer = torch.optim.AdamW([one for one in model.parameters() if one.requires_grad])
    def local(tensor): return getattr(tensor, "_local_tensor", tensor).detach()
    alias = local([*model.parameters()][0])[1]
    torch.manual_seed(rank)
    for step in distroml.steps(8, every=1, model=model, optimizer=optimizer):
        if step == 5:
            say(f"rank {rank} waits in {os.getpid()}")
            wait_for(os.environ["GO"])
        optimizer.zero_grad(set_to_none=False)
        model(torch.rand(4, 131).to(device) @ initial + alias).square().mean().backward()
        optimizer.step()
    digest = hashlib.sha256(b"".join(local(one).cpu().numpy().tobytes() for one in model.parameters()))
    say(f"result {rank} {digest.hexdigest()}")
    sys.stdout.flush()
    dist.barrier()
    os._exit(0)  # plain torch may hang as it frees a Gloo group
"""


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("layout", "lost", "device"),
    [("ddp", 0, "cpu"), ("fsdp2", 1, "standin"), ("views", 2, "standin")],
)
def test_a_sleeper_continues_a_loop_with_the_same_bits_whichever_host_is_lost(
    launch, port, tmp_path, layout, lost, device
):
    variables = {"OMP_NUM_THREADS": "1", "GO": str(tmp_path / "go"), "PYTHONUNBUFFERED": "1"}
    own = {"DISTROML_RUN_KEY": bytes(range(32)).hex(), "DISTROML_REHEARSE_AFTER": "0"}
    line = f"--nnodes 3 --master-addr 127.0.0.1 --master-port {port} --node-rank"
    gpus = [Host(tmp_path / f"gpu-{at}", 1).environ() if device != "cpu" else {} for at in range(4)]
    hosts = [
        launch(f"{line} {at} script.py {layout}", LOOP, env=variables | own | gpus[at])
        for at in range(4)
    ]
    until(lambda: "spare is warm" in hosts[3].story, 400)
    assert "a spare is warm for whichever host is lost" in hosts[3].story
    kill_tree(hosts.pop(lost).process.pid)
    until(lambda: "recovering" in hosts[0].story)
    (tmp_path / "go").touch()
    for host in hosts:
        host.exits(0)
    pids = [re.findall("waits in (.+)", host.out) for host in hosts]
    assert [(len(some), len({*some})) for some in pids] == [(2, 1), (2, 1), (1, 1)], hosts[2].err
    calm = [
        launch(f"{line} {at} script.py {layout}", LOOP, by=TORCHRUN, env=variables | gpus[at])
        for at in range(3)
    ]
    for host in calm:
        host.exits(0)
    ours, theirs = ("".join(host.out for host in run) for run in (hosts, calm))
    assert sorted(re.findall("result .+", ours)) == sorted(re.findall("result .+", theirs)) != []
