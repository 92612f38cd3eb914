"""Trains with FSDP2 under Trainer or Lightning, and takes notes as ``loops/shapes.py`` does.

Its arguments are the framework and some features. An epoch has five steps, and the last one of those is short.
"""

import hashlib
import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

torch.multiprocessing.set_start_method("fork", force=True)  # the script has no main guard

framework, *features = sys.argv[1:]
WORDS, SAMPLES, HELD_OUT, EPOCHS = 32, 36, 12, 4


def note(text):
    descriptor = os.open(os.environ["NOTES"], os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    start = os.environ["TORCHELASTIC_RESTART_COUNT"]
    os.write(descriptor, f"{os.environ['RANK']} {start} {text}\n".encode())
    os.close(descriptor)


def may_die(place, number):
    start, kills = int(os.environ["TORCHELASTIC_RESTART_COUNT"]), os.environ["KILLS"].split()
    if kills[start : start + 1] == [f"{place}:{number}"] and int(os.environ["RANK"]) == start % 2:
        from distroml.runtime.script.inside import log

        if not log.rank().is_dry:
            note("awaits its kill")
            while not os.path.exists(f"{os.environ['NOTES']} {start}"):
                time.sleep(0.05)
            os.kill(os.getpid(), signal.SIGKILL)


def note_result(model, *more):
    digest = hashlib.sha256()
    for weight in model.state_dict().values():
        digest.update(getattr(weight, "_local_tensor", weight).numpy().tobytes())
    note(f"result {digest.hexdigest()} {json.dumps(more)}")


def samples(count):
    return list(torch.randint(WORDS, (count, 8), generator=torch.Generator().manual_seed(count)))


def loader_options():
    return {"num_workers": 1, "persistent_workers": True} if "workers" in features else {}


def begin_epoch(model, epoch):
    if "hook" in features and epoch == 1:  # a second call would double its effect
        model.register_forward_hook(lambda module, inputs, output: output * 0.9)


def has_seen_later(step):
    """Return whether this process has come to a later step before. It keeps that where no snapshot looks."""
    latest = max(step, int(os.environ.get("LATEST", 0)))
    os.environ["LATEST"] = str(latest)
    return latest > step


def with_trainer():
    import transformers

    class Follower(transformers.TrainerCallback):
        def __init__(self):
            self.steps, self.losses = [], []

        def on_train_begin(self, args, state, control, **_):
            note("trains")

        def on_epoch_begin(self, args, state, control, model, **_):
            begin_epoch(model.model.norm, int(state.epoch or 0))

        def on_pre_optimizer_step(self, args, state, control, **_):
            may_die("step", state.global_step + 1)

        def on_step_end(self, args, state, control, model, **_):
            self.steps.append(state.global_step)
            note(f"update {state.global_step}")

        def on_prediction_step(self, args, state, control, **_):
            may_die("evaluation", state.global_step)

        def on_evaluate(self, args, state, control, metrics, **_):
            self.losses.append(metrics["eval_loss"])

    class Trainer(transformers.Trainer):
        def _save_optimizer_and_scheduler(self, output_dir):
            may_die("save", self.state.global_step)
            super()._save_optimizer_and_scheduler(output_dir)

    arguments = transformers.TrainingArguments(
        "out",
        use_cpu=True,
        bf16=False,
        fsdp=True,
        fsdp_config={
            "version": 1 if "fsdp1" in features else 2,
            "sync_module_states": False,
            "state_dict_type": "SHARDED_STATE_DICT",
        },
        num_train_epochs=EPOCHS,
        per_device_train_batch_size=2,
        per_device_eval_batch_size=2,
        gradient_accumulation_steps=2,
        learning_rate=0.01,
        logging_steps=2,
        eval_strategy="steps",
        eval_steps=7,
        save_steps=9,
        save_total_limit=1,
        report_to="wandb" if "wandb" in features else "tensorboard",
        **{f"dataloader_{name}": value for name, value in loader_options().items()},
    )
    transformers.set_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 2}
    config = transformers.LlamaConfig(
        vocab_size=WORDS, num_attention_heads=2, attention_dropout=0.1, **sizes
    )
    train, held_out = (
        [{"input_ids": words, "labels": words} for words in samples(count)]
        for count in (SAMPLES, HELD_OUT)
    )
    callbacks = [follower := Follower()]
    model = transformers.LlamaForCausalLM(config)
    model.model.layers[0].requires_grad_("frozen" not in features)
    trainer = Trainer(
        model,
        arguments,
        train_dataset=train,
        eval_dataset=held_out,
        callbacks=callbacks,
    )
    loss = trainer.train().training_loss
    logged = [(entry["step"], entry.get("loss")) for entry in trainer.state.log_history]
    saves = sorted(path.name for path in Path("out").glob("checkpoint*"))
    note_result(trainer.model, loss, logged, follower.steps, follower.losses, saves)


def with_lightning():
    import lightning
    from lightning.pytorch import callbacks, loggers, strategies

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            layers = nn.Embedding(WORDS, 16), nn.Dropout(0.1), nn.Linear(16, 16), nn.Tanh()
            self.layers, self.steps = nn.Sequential(*layers, nn.Linear(16, WORDS)), []

        def configure_model(self):
            for module in (self.layers[2], self.layers):
                fully_shard(module, mesh=self.device_mesh["data_parallel"])

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters(), 0.01)
            return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]

        def train_dataloader(self):
            return DataLoader(samples(SAMPLES), 2, shuffle=True, **loader_options())

        def val_dataloader(self):
            return DataLoader(samples(HELD_OUT), 2, **loader_options())

        def loss_of(self, words):
            return nn.functional.cross_entropy(self.layers(words).transpose(1, 2), words.roll(1, 1))

        def training_step(self, words):
            self.log("loss", loss := self.loss_of(words), on_epoch=True, sync_dist=True)
            return loss * (2 if "remembers" in features and has_seen_later(self.global_step) else 1)

        def validation_step(self, words):
            may_die("evaluation", self.global_step)
            self.log("held_out", self.loss_of(words), sync_dist=True)

        def on_train_start(self):
            note("trains")

        def on_train_epoch_start(self):
            begin_epoch(self.layers[3], self.current_epoch)

        def on_before_optimizer_step(self, optimizer):
            may_die("step", self.global_step + 1)
            self.steps.append(self.global_step + 1)
            note(f"update {self.global_step + 1}")

        def on_save_checkpoint(self, checkpoint):
            may_die("save", self.global_step)

    lightning.seed_everything(0)
    more = [callbacks.LambdaCallback()] if "unknown" in features else []
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=2,
        strategy=strategies.ModelParallelStrategy(data_parallel_size=2, tensor_parallel_size=1),
        max_epochs=EPOCHS,
        accumulate_grad_batches=2,
        log_every_n_steps=1,
        logger=loggers.CSVLogger("out", flush_logs_every_n_steps=2),
        callbacks=[callbacks.ModelCheckpoint(every_n_train_steps=9), *more],
    )
    trainer.fit(model := Model())
    trainer.strategy.barrier()
    files = sorted(map(str, Path("out").rglob("*")))
    note_result(model, model.steps, files, Path(trainer.log_dir, "metrics.csv").read_text())


note("begins")
{"trainer": with_trainer, "lightning": with_lightning}[framework]()
