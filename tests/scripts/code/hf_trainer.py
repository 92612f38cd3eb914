"""In the manner of Hugging Face's Trainer examples: resumes from the highest ``checkpoint-N``, whether it is whole or not."""

import os

import probe
import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments, set_seed
from transformers.trainer_utils import get_last_checkpoint

arguments = TrainingArguments(
    output_dir="out", use_cpu=True, max_steps=30, save_steps=10, logging_steps=5, report_to="none"
)
last = get_last_checkpoint("out") if os.path.isdir("out") else None
set_seed(0)
sizes = {"vocab_size": 32, "n_positions": 8, "n_embd": 16, "n_layer": 1, "n_head": 2}
model = GPT2LMHeadModel(GPT2Config(**sizes, bos_token_id=0, eos_token_id=0))
texts = [{"input_ids": row, "labels": row} for row in torch.randint(32, (512, 8))]
Trainer(model, arguments, train_dataset=texts).train(resume_from_checkpoint=last)
probe.report(model)
torch.distributed.destroy_process_group()
