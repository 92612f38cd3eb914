"""The healthy ranks of a sharded Trainer, Lightning or torchtitan on hollow GPUs keep their processes."""

import sys
from pathlib import Path

import pytest

from tests.hollow.runs import FAULT_STEP, ONE_HOST, TWO_HOSTS
from tests.hollow.test_in_place import COMMON, STEPS
from tests.programs import samples

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

PACKAGES = Path(sys.prefix) / "sharding"
TRAINER = f"""{COMMON}
import transformers

class Steps(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, **named):
        begin_step(state.global_step)

arguments = transformers.TrainingArguments(
    "out", per_device_train_batch_size=1, num_train_epochs=1, logging_steps=1, save_strategy="no",
    disable_tqdm=True, report_to=[], ddp_timeout=TIMEOUT.seconds,
    fsdp=True, fsdp_config={{"version": 2, "auto_wrap_policy": "NO_WRAP"}},
)
transformers.Trainer(Model(), arguments, train_dataset=SAMPLES, callbacks=[Steps()]).train()
"""
LIGHTNING = f"""{COMMON}
import lightning
from torch.distributed.fsdp import fully_shard

class Module(lightning.LightningModule):
    def configure_model(self):
        self.model = fully_shard(Model(), mesh=self.device_mesh["data_parallel"])

    def training_step(self, batch, step):
        begin_step(step)
        loss = self.model(**batch)["loss"]
        self.log("loss", loss, sync_dist=True)
        return loss

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())

strategy = lightning.pytorch.strategies.ModelParallelStrategy(2, 1, timeout=TIMEOUT)
strategy.broadcast = lambda value, src=0: value  # torch sums the sizes of objects with a kernel
devices = int(os.environ["LOCAL_WORLD_SIZE"])
lightning.Trainer(
    accelerator="gpu", devices=devices, num_nodes=2 // devices, strategy=strategy, max_epochs=1,
    logger=False, enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False,
).fit(Module(), torch.utils.data.DataLoader(SAMPLES))
"""
TORCHTITAN = f"""
from types import SimpleNamespace

data = Path(os.environ["DATA"])
sys.argv += f'''
    --model.name llama3 --model.flavor debugmodel --model.hf_assets_path {{data}}/tokenizer --training.dataset c4_test
    --training.dataset_path {{data}}/texts --training.local_batch_size 2 --training.seq_len 32 --training.steps {STEPS}
    --lr_scheduler.warmup_steps 2 --debug.seed 1 --comm.train_timeout_seconds {{TIMEOUT.seconds}}'''.split()
# Only its mixtures of experts use these kernels, which need Triton.
sys.modules["torchtitan.models.moe.kernels"] = SimpleNamespace(generate_permute_indices=None)
from torchtitan import train
from torchtitan.models import attention

attention.ScaledDotProductAttentionWrapper.sdpa_backends = [attention.SDPBackend.MATH]  # hollow cuDNN has none

class Trainer(train.Trainer):
    def train_step(self, batches):
        begin_step(self.step - 1)
        super().train_step(batches)

train.main(Trainer)
"""
SCRIPTS = {"trainer": TRAINER, "lightning": LIGHTNING, "torchtitan": TORCHTITAN}


@pytest.fixture(params=SCRIPTS)
def train(request, start, tmp_path):
    """Start a framework's script, which has only the snapshot of its first step when the fault comes."""
    variables = {"DISTROML_SNAPSHOT_EVERY": "100", "HF_HUB_OFFLINE": "1"}
    if request.param == "torchtitan":
        (data := tmp_path / "data").mkdir()
        samples.write_texts(data)
        variables |= {"DATA": str(data), "PYTHONPATH": str(PACKAGES)}
        variables["HF_DATASETS_CACHE"] = str(tmp_path / "cache")
    line, script = "--max-restarts 1 --in-place script.py", SCRIPTS[request.param]
    return lambda *place, **more: start(line, script, *place, env=variables | more)


def goes_back(run, rank):
    """Return whether one process has made all steps of a rank. Its CPU may have been a step ahead of the error."""
    lasts = (FAULT_STEP, FAULT_STEP + 1)
    return run.steps(rank) in [[[*range(last + 1), *range(1, STEPS)]] for last in lasts]


def test_a_failed_link_replaces_no_process(train):
    run = train(ONE_HOST, "dead-link")
    run.disturb()
    run.ends()
    assert [goes_back(run, 0), goes_back(run, 1)] == [True, True], run.out + run.err


def test_a_survivor_joins_the_warm_spare_after_a_lost_gpu(train):
    run = train(TWO_HOSTS, "lost-gpu", DISTROML_REHEARSE_AFTER="0")
    run.has_warm_spare()
    run.disturb()
    run.ends()
    assert goes_back(run, 0), run.out + run.err
    assert run.steps(1)[1:] == [[*range(1, STEPS)]], run.out + run.err
