"""Under ``--in-place``, the first weights and a new process's state go through NCCL, and next to nothing over TCP."""

import json

import pytest

from distroml.runtime.script.inside.restore.replay.recovery.holdings import OVER_GLOO
from tests.hollow.runs import FAULT_STEP, ONE_HOST, TWO_HOSTS
from tests.hollow.test_in_place import ALL_STEPS, LIGHTNING, LINE, TRAINER

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

MIB = 2**20
TRAINED_BYTES, FROZEN_BYTES, STEPS = 40 * MIB, 8 * MIB, 5
SCRIPT = f"""
    import contextlib, socket, struct, zlib
    import torch
    from accelerate import Accelerator, InitProcessGroupKwargs
    import distroml

    def received_over_tcp():
        total = 0
        for descriptor in map(int, os.listdir("/proc/self/fd")):
            with contextlib.suppress(OSError), socket.fromfd(descriptor, socket.AF_INET, socket.SOCK_STREAM) as own:
                info = own.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 136)
                total += struct.unpack_from("Q", info, 128)[0]  # tcpi_bytes_received
        return total

    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.weights = torch.nn.ParameterList(torch.zeros({MIB}) for _ in range({TRAINED_BYTES // (4 * MIB)}))
            # Alone in its dtype, DDP broadcasts it without a kernel, so its values last.
            self.frozen = torch.nn.Parameter(torch.randn({FROZEN_BYTES // 2}).bfloat16(), requires_grad=False)

        def forward(self, inputs):
            return sum((weight * inputs).sum() for weight in self.weights)

    def report(when):
        frozen = zlib.crc32(module.frozen.cpu().view(torch.uint8).numpy())
        facts = dict(pid=os.getpid(), rank=rank, tcp=received_over_tcp(), frozen=frozen)
        (SHARED / f"{{when}}-{{rank}}").write_text(json.dumps(facts))

    accelerator = Accelerator(kwargs_handlers=[InitProcessGroupKwargs(timeout=TIMEOUT)])
    torch.manual_seed(os.getpid())
    module = Model()
    optimizer = torch.optim.AdamW(module.parameters())
    batches = torch.utils.data.DataLoader(torch.zeros({2 * STEPS}, 1))
    model, optimizer, batches = accelerator.prepare(module, optimizer, batches)
    if not (SHARED / "go").exists():
        report("start")
    for epoch in distroml.epochs(1):
        for step, inputs in enumerate(batches):
            begin_step(step)
            accelerator.backward(model(inputs))
            optimizer.step()
            optimizer.zero_grad()
    report("end")
    accelerator.end_training()
"""


@pytest.mark.integration
def test_weights_and_state_stay_off_tcp(start):
    run = start(LINE, SCRIPT, TWO_HOSTS, "dead-peer")
    run.disturb()
    run.ends()
    assert run.steps(0) == [list(range(STEPS))], run.err
    assert OVER_GLOO not in run.out + run.err
    source, lost, newcomer = (
        json.loads((run.shared / name).read_text()) for name in ("start-0", "start-1", "end-1")
    )
    assert lost["pid"] != newcomer["pid"]
    assert source["frozen"] == lost["frozen"] == newcomer["frozen"]
    assert 0 < lost["tcp"] < MIB
    assert 0 < newcomer["tcp"] < 2 * MIB

    def through_nccl(process, name):
        return sum(call.bytes for call in run.network.calls(name) if call.pid == process["pid"])

    assert through_nccl(lost, "broadcast") == TRAINED_BYTES + FROZEN_BYTES
    copies = [call for call in run.network.calls("copy") if call.pid == lost["pid"]]
    assert sum(call.bytes for call in copies if call.target == "pageable") < TRAINED_BYTES
    later_sums_bytes = (STEPS - FAULT_STEP) * TRAINED_BYTES // 2
    state_bytes = 3 * TRAINED_BYTES + FROZEN_BYTES  # with Adam's two moments
    assert through_nccl(newcomer, "recv") > state_bytes + later_sums_bytes


@pytest.mark.parametrize("script", [TRAINER, LIGHTNING], ids=["trainer", "lightning"])
def test_a_frameworks_setup_needs_no_state_before_it_has_chosen_its_gpu(start, script):
    large = script.replace("Linear(8, 8)", f"Linear(8, {MIB // 8})")
    run = start(LINE, large, ONE_HOST, "dead-peer")
    run.disturb()
    run.ends()
    assert run.steps(0) == [ALL_STEPS], run.err
    received = [call for call in run.network.calls("recv") if call.rank == 1]
    new = [call.bytes for call in received if call.pid == received[-1].pid]
    assert sum(new) > 3 * 4 * MIB + (len(ALL_STEPS) - FAULT_STEP) * 3 * MIB
    assert OVER_GLOO not in run.out + run.err
