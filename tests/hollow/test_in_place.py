"""Scripts of Trainer, Lightning and Accelerate recover in place on hollow GPUs, and lose no step to any fault."""

import os
import re
import signal
from textwrap import dedent

import pytest

from tests.hollow.runs import BROKEN_GPU, FAULT_STEP, ONE_HOST, TWO_HOSTS, UNDISTURBED, matrix
from tests.launcher.launches import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

RECOVERS = r"recovering from a failure after step \d+: "
LINE = "--in-place script.py"
STEPS = 6
ALL_STEPS = list(range(STEPS))
COMMON = f"""
import torch

STEPS = {STEPS}
SAMPLES = [{{"inputs": torch.full((8,), float(at))}} for at in range(2 * STEPS)]

class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(8, 8)

    def forward(self, inputs):
        return {{"loss": self.layer(inputs).square().mean()}}
"""
ACCELERATE = f"""{COMMON}
import accelerate
import distroml

accelerator = accelerate.Accelerator(kwargs_handlers=[accelerate.InitProcessGroupKwargs(timeout=TIMEOUT)])
model = Model()
optimizer = torch.optim.AdamW(model.parameters())
model, optimizer, batches = accelerator.prepare(model, optimizer, torch.utils.data.DataLoader(SAMPLES))
for epoch in distroml.epochs(1):
    for step, batch in enumerate(batches):
        begin_step(step)
        loss = model(**batch)["loss"]
        accelerator.backward(loss)
        optimizer.step()
        optimizer.zero_grad()
        accelerator.gather(loss.detach()).tolist()
"""
TRAINER = f"""{COMMON}
import transformers

class Steps(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, **named):
        begin_step(state.global_step)

arguments = transformers.TrainingArguments(
    "out", per_device_train_batch_size=1, num_train_epochs=1, logging_steps=1, save_strategy="no",
    disable_tqdm=True, report_to=[], ddp_timeout=TIMEOUT.seconds, ddp_find_unused_parameters=False,
)
transformers.Trainer(Model(), arguments, train_dataset=SAMPLES, callbacks=[Steps()]).train()
"""
LIGHTNING = f"""{COMMON}
import lightning

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.model = Model()

    def training_step(self, batch, step):
        begin_step(step)
        loss = self.model(**batch)["loss"]
        self.log("loss", loss, sync_dist=True)
        return loss

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())

lightning.Trainer(
    accelerator="gpu", devices=int(os.environ["LOCAL_WORLD_SIZE"]), num_nodes=int(os.environ["GROUP_WORLD_SIZE"]),
    strategy=lightning.pytorch.strategies.DDPStrategy(timeout=TIMEOUT), max_epochs=1,
    logger=False, enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False,
).fit(Module(), torch.utils.data.DataLoader(SAMPLES))
"""
# The monitor of the script's own group then sees an error of another group before that group is aborted.
EAGER_MONITOR = {"TORCH_NCCL_COORD_CHECK_MILSEC": "10"}


def recovers(start, script, hosts, fault):
    is_hopeless = hosts == ONE_HOST and fault in BROKEN_GPU  # further restarts would only take time
    line = f"--max-restarts 1 {LINE}" if is_hopeless else LINE
    run = start(line, script, hosts, fault, env=EAGER_MONITOR if fault == "dead-link" else {})
    run.disturb()
    run.ends()
    assert "does not recover in place" not in run.err
    assert {call.nvls for call in run.network.calls("connect")} == {"0"}
    if not run.can_continue:
        return
    assert run.steps(0) == [ALL_STEPS], run.err
    assert max(host.err.count("recovering from") for host in run.launchers) <= 1, run.err
    if fault == UNDISTURBED:
        assert run.steps(1) == [ALL_STEPS]
        assert "recovering from" not in run.err
    elif fault in ("dead-link", "endless-collective"):
        assert run.steps(1) == [ALL_STEPS], run.err
        assert re.search(f"{RECOVERS}all ranks .* does not decide", run.story), run.err
    else:
        lost, new = run.steps(1)
        assert lost == ALL_STEPS[: FAULT_STEP + 1]
        assert new in (ALL_STEPS[FAULT_STEP - 1 :], ALL_STEPS[FAULT_STEP:])
        assert re.search(f"{RECOVERS}(rank 1 |host .*, with rank 1,)", run.story), run.err


@matrix
@pytest.mark.integration("one-host-dead-link")
def test_accelerate(start, hosts, fault):
    recovers(start, ACCELERATE, hosts, fault)


@matrix
@pytest.mark.integration("two-hosts-ecc-error")
def test_trainer(start, hosts, fault):
    recovers(start, TRAINER, hosts, fault)


@matrix
@pytest.mark.integration("one-host-dead-peer")
def test_lightning(start, hosts, fault):
    recovers(start, LIGHTNING, hosts, fault)


def test_a_sharded_model_restarts_from_memory(start):
    fsdp = {"ACCELERATE_USE_FSDP": "true", "FSDP_VERSION": "2", "DISTROML_SNAPSHOT_EVERY": "1"}
    run = start(LINE, ACCELERATE, TWO_HOSTS, "ecc-error", env=fsdp)
    run.disturb()
    run.ends()
    first, second = run.steps(0)
    assert first == ALL_STEPS[: FAULT_STEP + 1]
    assert second == ALL_STEPS[second[0] :]
    assert second[0] >= FAULT_STEP - 1, run.err
    # As in any marked script, the communicators can be aborted, and NVLS is left as under torchrun.
    assert {(call.nvls, call.blocking) for call in run.network.calls("connect")} == {("", False)}


def test_survivors_outlive_the_monitor_of_their_scripts_group(start):
    """That monitor prints a stack each second once its store is gone, and kills its process after an error."""
    ending = """
    print("the training is over", file=sys.stderr)
    time.sleep(int(os.environ["TORCH_NCCL_HEARTBEAT_TIMEOUT_SEC"]) + 2)
    for name in sorted(os.environ):
        if name.startswith("TORCH_NCCL_"):
            say(f"{name}={os.environ[name]}")
    """
    own = {"TORCH_NCCL_HEARTBEAT_TIMEOUT_SEC": "10", "TORCH_NCCL_BLOCKING_WAIT": "0"}
    run = start(LINE, ACCELERATE + dedent(ending), ONE_HOST, "dead-link", env=own)
    run.disturb()
    run.ends()
    assert run.steps(0) == run.steps(1) == [ALL_STEPS], run.err
    assert "TCPStore" not in run.err.partition("the training is over")[2]
    # A group that the script made now would have torchrun's error handling.
    assert {line for line in run.out.splitlines() if line.startswith("TORCH_NCCL_")} == {
        *(f"{name}={value}" for name, value in own.items()),
        "TORCH_NCCL_ASYNC_ERROR_HANDLING=1",
        "TORCH_NCCL_NONBLOCKING_TIMEOUT=120",
    }


def test_a_link_that_stays_dead_ends_the_run(start):
    run = start(f"--max-restarts 2 {LINE}", ACCELERATE)
    run.reaches_fault_step()
    run.hosts[0].cut_link()
    (run.shared / "go").touch()
    run.launchers[0].exits(1)
    assert run.steps(0) == run.steps(1) == [ALL_STEPS[: FAULT_STEP + 1]]
    assert run.story.rpartition("cause: ")[2].startswith("all ranks "), run.err


def test_a_death_after_a_failed_link_is_its_cause(start):
    run = start(LINE, ACCELERATE, ONE_HOST, "dead-link")
    run.disturb()
    aborted = until(lambda: [call for call in run.network.calls("abort") if call.rank == 1])
    os.kill(aborted[0].pid, signal.SIGKILL)  # its recovery thread has left the generation
    run.ends()
    assert re.search(rf"{RECOVERS}rank 1 on host \S+ was killed by SIGKILL", run.story), run.err
    assert run.steps(0) == [ALL_STEPS]
