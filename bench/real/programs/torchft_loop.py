"""The fine-tune of ``trainer`` as one torchft replica group, which needs a custom training loop.

Survivors continue without a lost group's samples, so a stamp counts full batches trained instead of updates.
"""

from __future__ import annotations

import argparse
import json
import os
import time
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
from torchft import Manager, ProcessGroupGloo
from transformers import AutoModelForCausalLM

from bench.torchft_ddp import Surviving

TIMEOUT = timedelta(seconds=60)
"""The timeout of collectives and state transfers. A killed group closes its sockets, so it is not waited for."""


def main() -> None:
    parser = argparse.ArgumentParser()
    for option in ("--model", "--data", "--stamps"):
        parser.add_argument(option, required=True)
    args = parser.parse_args()
    group, groups = int(os.environ["REPLICA_GROUP_ID"]), int(os.environ["NUM_REPLICA_GROUPS"])
    model = AutoModelForCausalLM.from_pretrained(args.model, dtype=torch.float32).train()
    optimizer = torch.optim.AdamW(model.parameters(), lr=5e-5, weight_decay=0.0, fused=True)
    rows = [json.loads(line) for line in Path(args.data).read_text().splitlines()][group::groups]

    def restore(state: dict[str, Any]) -> None:
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])

    manager = Manager(
        ProcessGroupGloo(timeout=TIMEOUT),
        restore,
        lambda: {"model": model.state_dict(), "optimizer": optimizer.state_dict()},
        min_replica_size=1,
        timeout=TIMEOUT,
        hostname="127.0.0.1",
        replica_id=f"group_{group}",
        init_sync=False,
    )
    module = Surviving(manager, model)
    while True:
        manager.start_quorum()
        optimizer.zero_grad()
        tokens = torch.tensor([rows[manager.current_step() % len(rows)]["input_ids"]])
        module(input_ids=tokens, labels=tokens, use_cache=False).loss.backward()
        if manager.should_commit():
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            stamp = [group, os.getpid(), manager.batches_committed() // groups, time.monotonic()]
            with Path(args.stamps).open("a") as file:
                file.write(f"{stamp}\n")


if __name__ == "__main__":
    main()
