"""A Trainer script that knows nothing of DistroML. It waits wherever a file of that place's name is in ``$HOLDS``."""

import os
import shutil
import time

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments


def hold(name):
    path = os.path.join(os.environ.get("HOLDS", ""), name)
    if os.path.exists(path):
        print(f"holds {name} as {os.getpid()}")
    while os.path.exists(path):
        time.sleep(0.05)


class Holds(TrainerCallback):
    def on_step_begin(self, args, state, control, **more):
        hold(f"{args.process_index}-{state.global_step}")

    def on_save(self, args, state, control, **more):
        hold(f"{args.process_index}-saved-{state.global_step}")


if os.environ["RANK"] == "0":
    shutil.rmtree("out", ignore_errors=True)
torch.manual_seed(0)
data = [{"input_ids": one, "labels": one} for one in torch.randint(32, (64, 8))]
model = GPT2LMHeadModel(GPT2Config(vocab_size=32, n_positions=8, n_embd=8, n_layer=1, n_head=2))
arguments = TrainingArguments(
    "out",
    max_steps=20,
    per_device_train_batch_size=2,
    logging_steps=1,
    save_steps=4,
    save_total_limit=3,
    use_cpu=True,
    disable_tqdm=True,
    report_to=[],
)
trainer = Trainer(model, arguments, train_dataset=data, callbacks=[Holds()])
trainer.train()
trainer.save_model("final")
