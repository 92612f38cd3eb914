"""A typical Trainer script for torchrun, which saves periodically and resumes from its last checkpoint.

The file is submitted on its own, so it imports nothing from ``bench``. Each rank records its step times in
``--stamps``, so all launchers are timed in the same way.
"""

from __future__ import annotations

import argparse
import os
import time
from pathlib import Path
from typing import Any

import torch
from transformers import (
    LlamaConfig,
    LlamaForCausalLM,
    Trainer,
    TrainerCallback,
    TrainingArguments,
    set_seed,
)
from transformers.trainer_utils import get_last_checkpoint

STEPS, SAVE_EVERY = 100_000, 20
SAMPLES, BATCH, TOKENS, WORDS = 4096, 8, 128, 1024


class Stamps(TrainerCallback):  # type: ignore[misc]
    """A callback that appends a timestamp to a file after each step."""

    def __init__(self, file: Path) -> None:
        self.file = file

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        with self.file.open("a") as file:
            file.write(
                f"[{args.process_index}, {os.getpid()}, {state.global_step}, {time.monotonic()}]\n"
            )


def main() -> None:
    """Train a Llama of a million parameters under AdamW."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--stamps", type=Path, required=True)
    parser.add_argument("--output", type=Path, default=Path("out"))
    options = parser.parse_args()
    arguments = TrainingArguments(
        str(options.output),
        use_cpu=True,
        max_steps=STEPS,
        per_device_train_batch_size=BATCH,
        logging_steps=10,
        save_steps=SAVE_EVERY,
        save_total_limit=2,
        ddp_find_unused_parameters=False,
        report_to="none",
        disable_tqdm=True,
    )
    set_seed(0)
    shape = {"hidden_size": 128, "intermediate_size": 384, "num_attention_heads": 4}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=WORDS, num_hidden_layers=4, **shape))
    texts = torch.utils.data.TensorDataset(torch.randint(WORDS, (SAMPLES, TOKENS)))
    callbacks: list[TrainerCallback] = [Stamps(options.stamps)]
    trainer = Trainer(model, arguments, _collate, texts, callbacks=callbacks)
    trainer.train(get_last_checkpoint(str(options.output)) if options.output.is_dir() else None)


def _collate(samples: list[tuple[torch.Tensor]]) -> dict[str, torch.Tensor]:
    tokens = torch.stack([row for (row,) in samples])
    return {"input_ids": tokens, "labels": tokens}


if __name__ == "__main__":
    main()
