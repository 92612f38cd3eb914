"""An unmodified script for Hugging Face's Trainer, which trains a small byte-level Llama on a text file.

$ distroml submit --in-place --workers 2 -- python trainer.py

Kill a rank, and the job loses no step. It also runs alone, or under torchrun.
"""

import argparse
import os
from pathlib import Path

import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments, set_seed
from transformers.trainer_utils import get_last_checkpoint

LENGTH, HELD_OUT = 64, 32

parser = argparse.ArgumentParser()
parser.add_argument("--text", type=Path, default=Path(argparse.__file__))
parser.add_argument("--steps", type=int, default=600)
options = parser.parse_args()

arguments = TrainingArguments(
    output_dir="out",
    use_cpu=not torch.accelerator.is_available(),
    max_steps=options.steps,
    gradient_accumulation_steps=2,
    learning_rate=3e-3,
    logging_steps=10,
    eval_strategy="steps",
    eval_steps=100,
    save_steps=100,
    save_total_limit=2,
    report_to="none",
)
set_seed(0)
config = LlamaConfig(
    vocab_size=256,
    hidden_size=64,
    intermediate_size=128,
    num_hidden_layers=2,
    num_attention_heads=4,
)
rows = torch.tensor(list(options.text.read_bytes())).unfold(0, LENGTH, LENGTH)
samples = [{"input_ids": row, "labels": row} for row in rows]
trainer = Trainer(
    LlamaForCausalLM(config),
    arguments,
    train_dataset=samples[HELD_OUT:],
    eval_dataset=samples[:HELD_OUT],
)
# Checkpoints are still needed when all ranks are lost at once, and after a pause.
trainer.train(resume_from_checkpoint=get_last_checkpoint("out") if os.path.isdir("out") else None)
trainer.save_model("final")
