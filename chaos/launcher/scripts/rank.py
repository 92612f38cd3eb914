"""What the training scripts share: their options, their save, their testimony, and the harness's control of their pace.

Nothing here has state, which a recovery would copy from one process into another. The harness passes numbers as the sizes
of files, because DistroML watches which files a script opens.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path

from chaos.scripts.witness import DIRECTORY

MACHINE = "CHAOS_NODE"
TESTIMONY = "witnessed.jsonl"
GATE, PACE = "gate", "pace"
"""The files whose sizes are the first step that no rank may begin, and the milliseconds that a step takes."""
ERROR, LOST = "error-", "lost-"
"""The prefixes of the files that tell a machine's GPU to fail once, and for good."""
BUG, HANG = "bug-", "hang-"
"""The prefixes of the files that tell a rank to raise from the step of their size on, and to hang."""
DEADLINE = "deadline"
SAVE = Path("out/checkpoint.pt")
SAVE_HEADER = b"chaos save "
SAVE_EVERY = 10
POLL_S = 0.05


def options() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--timeout", type=float, required=True, help="of a collective, in seconds")
    parser.add_argument("--resume", action="store_true")
    parser.add_argument("--epochs", action="store_true")
    parser.add_argument("--every", type=int, default=1, help="steps between memory snapshots")
    parser.add_argument(
        "--ballast", type=int, default=0, help="MiB of state that each step changes"
    )
    parser.add_argument("--sharded", action="store_true")
    parser.add_argument("--batch", type=int, help="of each rank, however many there are")
    return parser.parse_args()


def witness(what: str, step: int, **more: object) -> None:
    """Append one record of ``chaos.launcher.records`` to the testimony of all ranks."""
    record = {
        "type": what,
        "at_s": time.monotonic(),
        "machine": os.environ[MACHINE],
        "pid": os.getpid(),
        "rank": int(os.environ["RANK"]),
        "world": int(os.environ["WORLD_SIZE"]),
        "step": step,
    }
    # A file from open() would count as a log of the script, which a resume from memory rewinds.
    descriptor = os.open(_control(TESTIMONY), os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o666)
    os.write(descriptor, json.dumps(record | more).encode() + b"\n")
    os.close(descriptor)


def load(resume: bool) -> tuple[int, int]:
    """Return the step and the weight to begin with. Like most public scripts, this loads a save only when told to."""
    step, weight = parse_save(SAVE.read_bytes()) if resume and SAVE.exists() else (0, 0)
    witness("started", step, restarts=int(os.environ["TORCHELASTIC_RESTART_COUNT"]))
    return step, weight


def parse_save(content: bytes) -> tuple[int, int]:
    step, weight = content.removeprefix(SAVE_HEADER).split()
    return int(step), int(weight)


def compute(step: int, disconnect: Callable[[], None] = lambda: None) -> None:
    """Take as long as the harness says, and fail as a broken GPU or a bug does if it says so."""
    began_s, bug = time.monotonic(), _control(BUG + os.environ["RANK"])
    if bug.exists() and 0 < bug.stat().st_size <= step:
        raise ValueError("the script has a bug")
    while True:
        _use_device(disconnect)
        left_s = began_s + _control(PACE).stat().st_size / 1000 - time.monotonic()
        hangs = _control(HANG + os.environ["RANK"]).exists()
        if left_s <= 0 and not hangs and step < _control(GATE).stat().st_size:
            return
        time.sleep(left_s if 0 < left_s < POLL_S else POLL_S)


def complete(step: int, weight: int) -> None:
    """Testify to a step. Rank 0 also prints it, and overwrites the save when one is due."""
    witness("stepped", step)
    if os.environ["RANK"] != "0":
        return
    print(f"step {step} loss {weight % 1000 / 1000}", flush=True)
    if step % SAVE_EVERY == 0:
        SAVE.parent.mkdir(exist_ok=True)
        unfinished = SAVE.with_suffix(f".{os.environ[MACHINE]}.tmp")
        unfinished.write_bytes(SAVE_HEADER + b"%d %d" % (step, weight))
        unfinished.replace(SAVE)
        witness("saved", step)


def _use_device(disconnect: Callable[[], None]) -> None:
    order = _control(ERROR + os.environ[MACHINE])
    if order.exists() and os.environ["LOCAL_RANK"] == "0":
        aborts, late_s = json.loads(order.read_bytes())
        order.unlink()
        if late_s:
            disconnect()
            time.sleep(late_s)
        error = "CUDA error: uncorrectable ECC error encountered"
        if aborts:
            native = f"terminate called after throwing an instance of 'c10::AcceleratorError'\n  what():  {error}\n"
            os.write(sys.stderr.fileno(), native.encode())
            os.abort()
        raise RuntimeError(error)
    if _control(LOST + os.environ[MACHINE]).exists():
        raise RuntimeError("CUDA error: unspecified launch failure")


def _control(name: str) -> Path:
    return Path(os.environ[DIRECTORY], name)
