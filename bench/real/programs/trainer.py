"""An ordinary Trainer script that fine-tunes a pretrained model.

Each rank records the start of a step in ``--begins`` and its end in ``--stamps``. It then waits, or writes a digest of its
weights, if the benchmark asks it to.
"""

from __future__ import annotations

import argparse
import hashlib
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
    parser.add_argument("--begins", type=Path)
    parser.add_argument("--output", default="out")
    parser.add_argument("--save-every", type=int, default=0)
    parser.add_argument("--compile", action="store_true")
    options = parser.parse_args()

    class Stamps(TrainerCallback):  # type: ignore[misc]
        def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            if options.begins:
                _note(options.begins, args.process_index, state.global_step + 1)

        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            _note(options.stamps, args.process_index, state.global_step)
            if os.path.exists(request := f"{options.stamps}-weights-{state.global_step}"):
                Path(f"{request}-{args.process_index}").write_text(_digest(model))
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


def _digest(model: Any) -> str:
    digest = hashlib.sha256()
    for weight in model.parameters():
        digest.update(weight.detach().numpy())
    return digest.hexdigest()


def _note(path: Path, rank: int, step: int) -> None:
    with path.open("a") as file:
        file.write(f"{[rank, os.getpid(), step, time.monotonic()]}\n")


if __name__ == "__main__":
    main()
