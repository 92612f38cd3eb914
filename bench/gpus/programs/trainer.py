"""A Trainer script whose model is sharded with FSDP2."""

from __future__ import annotations

from typing import Any

import torch
from transformers import PrinterCallback, Trainer, TrainerCallback, TrainingArguments

from bench.gpus.programs import marks

TIMEOUT_S = 600
"""torch's default for NCCL. Trainer would raise it to half an hour."""


class Model(torch.nn.Module):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(8, 8, bias=False)
        # The only value whose checksum hollow kernels get right.
        torch.nn.init.zeros_(self.layer.weight)

    def forward(self, inputs: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": self.layer(inputs).square().mean()}


class Marks(TrainerCallback):  # type: ignore[misc]
    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        torch.cuda.synchronize()
        marks.stepped(state.global_step)


def main() -> None:
    marks.passed("imports")
    arguments = TrainingArguments(
        "out",
        max_steps=100_000,
        per_device_train_batch_size=1,
        save_strategy="no",
        disable_tqdm=True,
        report_to="none",
        ddp_timeout=TIMEOUT_S,
        fsdp=True,
        fsdp_config={"version": 2, "auto_wrap_policy": "NO_WRAP"},
    )
    samples = [{"inputs": torch.zeros(8)} for _ in range(4096)]
    trainer = Trainer(Model(), arguments, train_dataset=samples, callbacks=[Marks()])
    trainer.remove_callback(PrinterCallback)
    marks.passed("setup")
    trainer.train()


if __name__ == "__main__":
    main()
