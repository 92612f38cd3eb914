"""The test's hand in a script: stops it at a known step, kills it in a save, and reports how it ended.

Where ``$GATE`` is set, the first attempt waits after ``WAIT_AT`` optimizer steps until that file exists. If it is not killed there,
its next ``torch.save`` writes the beginning of a zip file and ends with SIGKILL.
"""

import gc
import hashlib
import os
import signal
import time
from pathlib import Path

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

WAIT_AT = 15
STEP_S = 0.05
"""A first save is kept as soon as steps are seen to follow it; were they all over at once, only after a minute."""
_steps = 0

# Collections would take a sixth of the time in which frameworks are imported.
gc.set_threshold(100_000)


def report(model):
    weights = torch.nn.utils.parameters_to_vector(model.parameters()).detach()
    digest = hashlib.sha256(weights.numpy().tobytes()).hexdigest()
    print(f"\nprobe: process {os.getpid()} took {_steps} steps to weights {digest}")


def _after_step(*_):
    global _steps
    _steps += 1
    gate = os.environ.get("GATE")
    if not gate or os.environ["TORCHELASTIC_RESTART_COUNT"] != "0":
        return
    time.sleep(STEP_S)
    if _steps == WAIT_AT:
        print("\nprobe: waiting")
        while not Path(gate).exists():
            time.sleep(STEP_S)
        torch.save = _die_while_saving


def _die_while_saving(_state, path):
    with open(path, "wb", buffering=0) as file:
        file.write(b"PK\x03\x04" + bytes(1000))
        os.kill(os.getpid(), signal.SIGKILL)


register_optimizer_step_post_hook(_after_step)
