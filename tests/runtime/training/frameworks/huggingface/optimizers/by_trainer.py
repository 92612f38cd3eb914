"""For each line of its input, trains a model on one row of tokens with Trainer, and prints an exit code.

It is a process of its own, since Transformers remembers which libraries it has found. It imports Trainer once, and forks
for each line, so that no training sees what another has left.
"""

import json
import multiprocessing
import os
import sys

import libraries  # noqa: F401
import torch
from transformers import AutoModelForCausalLM, Trainer, TrainingArguments


def train(folder, tokens, arguments, output):
    """Save the trained weights and their loss to ``output``."""
    os.chdir(os.path.dirname(output))
    rows = [{"input_ids": tokens, "labels": tokens}]
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    settings = TrainingArguments(use_cpu=True, save_strategy="no", **arguments)
    trainer = Trainer(model, settings, train_dataset=rows, eval_dataset=rows)
    trainer.train()
    loss = trainer.evaluate()["eval_loss"]  # a schedule-free optimizer now has its averaged weights
    torch.save((model.state_dict(), loss), output)


if __name__ == "__main__":
    replies = os.dup(1)
    os.dup2(2, 1)  # Trainer prints its logs
    for line in sys.stdin:
        child = multiprocessing.get_context("fork").Process(target=train, args=json.loads(line))
        child.start()
        child.join()
        os.write(replies, f"{child.exitcode}\n".encode())
