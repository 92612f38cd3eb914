"""What the frameworks' programs have in common. Variables of the environment say how they misbehave."""

import hashlib
import os
import signal
import sys
import time
from pathlib import Path

RANK, UPDATES = int(os.environ["RANK"]), 24


def say(text):
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def updated(number):
    if RANK == 0:
        with open("log.txt", "a") as log:
            log.write(f"{number}\n")
        say(f"update {number}.")
        if "AWAITS_KILL" in os.environ:
            say(f"process {os.getpid()} has come to step {number}")
    mark = Path(os.environ.get("TMPDIR", "."), f"killed {RANK} {number}")
    if f"{RANK}:{number}" in os.environ.get("KILL", "").split() and not mark.exists():
        mark.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    if f"{RANK}:{number}" in os.environ.get("AWAITS_KILL", "").split() and not mark.exists():
        mark.touch()
        say(f"process {os.getpid()} awaits its kill")
        time.sleep(3600)
    if os.environ.get("FAIL") == str(number):
        raise RuntimeError("a bug in the step")
    if os.environ.get("HANG") == str(number) and RANK == 0:
        time.sleep(3600)
    time.sleep(float(os.environ.get("PAUSE", "0")))


def spoiled(loss, number):
    """Return the loss of an update, or NaN if ``NAN`` names it for this rank, and for this start or for any."""
    start = os.environ["TORCHELASTIC_RESTART_COUNT"]
    is_struck = os.environ.get("NAN") in (f"{RANK}:{number}:{start}", f"{RANK}:{number}")
    return loss * float("nan") if is_struck else loss


def finished(model):
    if os.environ.get("FAIL") == "end":
        raise RuntimeError("a bug in the evaluation")
    digest = hashlib.sha256()
    for tensor in model.state_dict().values():
        local = tensor.to_local() if hasattr(tensor, "to_local") else tensor
        digest.update(local.numpy().tobytes())
    say(f"result {RANK} {digest.hexdigest()[:16]}")
