"""Ways to add a step to what is at ``path``. Each opens and closes it, and can be repeated after a restart."""

from __future__ import annotations

import ctypes
import fcntl
import json
import os
import subprocess


def append(path: str, step: int) -> None:
    with open(path, "a") as file:
        file.write(f"step {step};\n")


def append_with_shell(path: str, step: int) -> None:
    subprocess.run(f"echo 'step {step};' >> '{path}'", shell=True, check=True)


def append_with_c(path: str, step: int) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    descriptor = libc.open(path.encode(), os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
    if libc.dprintf(descriptor, f"step {step};\n".encode()) < 0 or libc.close(descriptor):
        raise OSError(ctypes.get_errno(), "a write has failed", path)


def report_in_folder(path: str, step: int) -> None:
    os.makedirs(f"{path}/{step}", exist_ok=True)
    with open(f"{path}/{step}/report.txt", "w") as file:
        file.write(f"step {step};\n" * 20)


def insert_with_sqlite(path: str, step: int) -> None:
    import sqlite3

    database = sqlite3.connect(path)
    database.execute("CREATE TABLE IF NOT EXISTS steps (step INTEGER)")
    database.execute("INSERT INTO steps VALUES (?)", (step,))
    database.commit()
    database.close()


def count_with_lmdb(path: str, step: int) -> None:
    import lmdb

    with lmdb.open(path) as store, store.begin(write=True) as change:
        change.put(b"steps", change.get(b"steps", b"") + b"%d," % step)


def count_with_h5py(path: str, step: int) -> None:
    import h5py

    with h5py.File(path, "a") as file:
        file.require_dataset("counts", (64,), "int32")[step] += 1


def take_shard(path: str, step: int) -> None:
    """Move the first waiting shard of a queue to those that are taken."""
    for name in sorted(os.listdir(f"{path}/waiting"))[:1]:
        os.rename(f"{path}/waiting/{name}", f"{path}/taken/{name}")


def serve_request(path: str, step: int) -> None:
    """Delete the file with which another program asks for something."""
    if os.path.exists(path):
        os.remove(path)


def score_in_place(path: str, step: int, who: str = "this run") -> None:
    """Change one entry of a JSON file that several programs share, under their lock."""
    with open(path, "r+") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        scores = json.load(file) | {who: step}
        file.seek(0)
        file.truncate()
        json.dump(scores, file, indent=1)


def score_by_rewriting(path: str, step: int, who: str = "this run") -> None:
    _score(path, path, {who: step})


def score_by_renaming(path: str, step: int, who: str = "this run") -> None:
    _score(path, f"{path}.tmp", {who: step})


def _score(path: str, written: str, entry: dict[str, int]) -> None:
    with open(f"{path}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with open(path) as file:
            scores = json.load(file) | entry
        with open(written, "w") as file:
            json.dump(scores, file, indent=1)
        if written != path:
            os.replace(written, path)
