"""The fine-tune of ``trainer`` as one replica group of torchft, which needs a loop of its own.

Survivors go on without a lost group's samples, so a stamp counts the full batches that the weights have seen, not the updates.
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
"""Limits a collective, and the transfer of the state. A killed group closes its sockets, so nobody waits that long."""


def main() -> None:
    parser = argparse.ArgumentParser()
    for option in ("--model", "--data", "--stamps"):
        parser.add_argument(option, required=True)
    given = parser.parse_args()
    group, groups = int(os.environ["REPLICA_GROUP_ID"]), int(os.environ["NUM_REPLICA_GROUPS"])
    model = AutoModelForCausalLM.from_pretrained(given.model, dtype=torch.float32).train()
    optimizer = torch.optim.AdamW(model.parameters(), lr=5e-5, weight_decay=0.0, fused=True)
    rows = [json.loads(line) for line in Path(given.data).read_text().splitlines()][group::groups]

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
            with Path(given.stamps).open("a") as file:
                file.write(f"{stamp}\n")


if __name__ == "__main__":
    main()
