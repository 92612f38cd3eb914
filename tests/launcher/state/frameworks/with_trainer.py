"""A Trainer script with dropout, accumulation and three epochs. It saves only if ``SAVE`` gives an interval.

``HABIT`` names something that a rehearsal cannot cope with.
"""

import functools
import os

import torch
from habits import finished, spoiled, updated
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments


class Habits(TrainerCallback):
    def on_step_end(self, args, state, control, **more):
        updated(state.global_step)

    def on_train_begin(self, args, state, control, model, **more):
        model.scale = 1.0

    def on_log(self, args, state, control, **more):
        hidden.cache_clear()


hidden = functools.cache(float)


def with_habit(model, arguments, outputs):
    if os.environ["HABIT"] == "needs a callback":
        outputs.loss = outputs.loss * model.scale
    else:  # nothing restores the count of the cache's hits, but after a log a new process has the right one
        outputs.loss = outputs.loss * hidden(1) * (1 + hidden.cache_info().hits / 10)


def with_nan(model, arguments, outputs):
    outputs.loss = spoiled(outputs.loss, trainer.state.global_step + 1)


ranks, width = int(os.environ["WORLD_SIZE"]), int(os.environ.get("WIDTH", "8"))
torch.manual_seed(0)
data = [{"input_ids": row, "labels": row} for row in torch.randint(32, (32 * ranks, 8))]
model = GPT2LMHeadModel(GPT2Config(vocab_size=32, n_positions=8, n_embd=width, n_layer=1, n_head=2))
if "HABIT" in os.environ:
    model.register_forward_hook(with_habit)
if "NAN" in os.environ:
    model.register_forward_hook(with_nan)
arguments = TrainingArguments(
    "out",
    num_train_epochs=3,
    per_device_train_batch_size=2,
    gradient_accumulation_steps=2,
    learning_rate=0.01,
    logging_steps=5,
    save_strategy="steps" if "SAVE" in os.environ else "no",
    save_steps=int(os.environ.get("SAVE", "1")),
    use_cpu=True,
    disable_tqdm=True,
    report_to=[],
)
trainer = Trainer(model, arguments, train_dataset=data, callbacks=[Habits()])
trainer.train(resume_from_checkpoint=os.environ.get("RESUME"))
finished(model)
