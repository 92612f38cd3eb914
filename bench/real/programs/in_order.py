"""Fine-tunes with SFTTrainer or Trainer on a file's rows in their order, and writes each step's loss and time."""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from typing import Any

import datasets
import torch
import transformers
import trl


def main() -> None:
    section, data, output = json.loads(sys.argv[1]), Path(sys.argv[2]), Path(sys.argv[3])
    rows = datasets.Dataset.from_list([json.loads(line) for line in data.read_text().splitlines()])
    steps = []

    class Record(transformers.TrainerCallback):  # type: ignore[misc]
        def on_log(self, *_: Any, logs: dict[str, float], **__: Any) -> None:
            if "loss" in logs:
                steps.append((logs["loss"], time.monotonic()))

    torch.set_num_threads(1)
    folder = section["model"]
    arguments = section["args"] | {
        "output_dir": str(output.parent),
        "train_sampling_strategy": "sequential",
        "logging_steps": 1,
        "save_strategy": "no",
        "use_cpu": True,
        "bf16": False,
        "activation_checkpointing": False,
        "disable_tqdm": True,
        "ddp_find_unused_parameters": False,
    }
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    if section["task"] == "causal_lm":
        model = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
        kind, settings = trl.SFTTrainer, trl.SFTConfig(**arguments)
    else:
        model = transformers.AutoModelForSequenceClassification.from_pretrained(folder)
        # Otherwise Trainer multiplies DistilBERT's loss, which is a mean already, by the number of ranks.
        arguments["average_tokens_across_devices"] = False
        kind, settings = transformers.Trainer, transformers.TrainingArguments(**arguments)
        rows = rows.map(lambda row: tokenizer(row["text"]))
    trainer = kind(
        model, settings, train_dataset=rows, processing_class=tokenizer, callbacks=[Record()]
    )
    trainer.train()
    if trainer.is_world_process_zero():
        (draft := output.with_suffix(".draft")).write_text(json.dumps(steps))
        draft.rename(output)


if __name__ == "__main__":
    main()
