"""An ordinary Trainer script that fine-tunes a pretrained model. Each rank appends its completed steps to ``--stamps``."""

from __future__ import annotations

import argparse
import json
import os
import time
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM, Trainer, TrainerCallback, TrainingArguments, set_seed
from transformers.trainer_utils import get_last_checkpoint


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--model", required=True)
    parser.add_argument("--data", type=Path, required=True)
    parser.add_argument("--stamps", type=Path, required=True)
    parser.add_argument("--output", default="out")
    parser.add_argument("--save-every", type=int, default=0)
    parser.add_argument("--compile", action="store_true")
    options = parser.parse_args()

    class Stamps(TrainerCallback):  # type: ignore[misc]
        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            stamp = [args.process_index, os.getpid(), state.global_step, time.monotonic()]
            with options.stamps.open("a") as file:
                file.write(f"{stamp}\n")
            while os.path.exists(f"{options.stamps}-pause-{os.getpid()}"):
                time.sleep(0.02)

    torch.set_num_threads(1)
    set_seed(0)
    arguments = TrainingArguments(
        options.output,
        max_steps=100_000,
        per_device_train_batch_size=1,
        save_strategy="steps" if options.save_every else "no",
        save_steps=options.save_every,
        save_total_limit=2,
        use_cpu=True,
        disable_tqdm=True,
        ddp_find_unused_parameters=False,
        torch_compile=options.compile,
        report_to="none",
    )
    model = AutoModelForCausalLM.from_pretrained(options.model, dtype=torch.float32)
    rows = [json.loads(line) for line in options.data.read_text().splitlines()]
    trainer = Trainer(model, arguments, train_dataset=rows, callbacks=[Stamps()])
    trainer.train(get_last_checkpoint(options.output) if options.save_every else None)


if __name__ == "__main__":
    main()
