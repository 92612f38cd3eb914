"""Trains a model on one row of tokens with Trainer, and saves its weights and its loss.

It is a process of its own, since Transformers remembers which libraries it has found.
"""

import json
import sys

import torch
import transformers

folder, tokens, arguments, output = sys.argv[1:]
rows = [{"input_ids": json.loads(tokens), "labels": json.loads(tokens)}]
model = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
settings = transformers.TrainingArguments(use_cpu=True, save_strategy="no", **json.loads(arguments))
trainer = transformers.Trainer(model, settings, train_dataset=rows, eval_dataset=rows)
trainer.train()
loss = trainer.evaluate()["eval_loss"]  # a schedule-free optimizer now has its averaged weights
torch.save((model.state_dict(), loss), output)
