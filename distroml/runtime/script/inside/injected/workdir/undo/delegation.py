"""Lets one process do a piece of work on a shared file system for all, at times when the ranks cannot talk to each other.

Processes are chosen by making a file or a folder, since some shared file systems have no locks.
"""

from __future__ import annotations

import contextlib
import json
import os
import time

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from typing import Any

RESULT_WAIT_S = 120.0
"""How long a process waits for another's result before it computes that itself."""
_MARK = ".chosen"
_LEAST_PAUSE_S, _PAUSE_SHARE = 0.02, 0.25
"""A pause between two polls is this share of the wait so far, so that a long wait costs few calls."""


def is_chosen(root: str, task: str) -> bool:
    """Return True to one of all processes that see ``root``."""
    try:
        os.mkdir(os.path.join(root, task + _MARK))
    except OSError:
        return False
    return True


def give_up(root: str, task: str) -> None:
    """Let ``is_chosen`` return True once more."""
    with contextlib.suppress(OSError):
        os.rmdir(os.path.join(root, task + _MARK))


def discard_marks(root: str) -> None:
    """Remove what ``is_chosen`` has left, and the root if it is then empty."""
    with contextlib.suppress(OSError):
        for task in _tasks_in(root):
            os.rmdir(os.path.join(root, task + _MARK))
        os.rmdir(root)


def in_rounds(root: str, task: str, work: Callable[[], list[str]], wait_s: float) -> list[str]:
    """Call ``work`` and return its sentences, unless another process begins and finishes it from now on.

    One round runs at a time, and the next serves all processes that have come meanwhile. After ``wait_s`` a process works anyway.
    """
    begun, number = _tasks_in(root), 1
    while f"{task}-{number}" in begun:
        number += 1
    own, previous = f"{task}-{number}", f"{task}-{number - 1}"
    for _ in _polls(wait_s):
        if f"{own}-over" in (tasks := _tasks_in(root)):
            return []
        if (number == 1 or f"{previous}-over" in tasks) and is_chosen(root, own):
            break
    else:
        is_chosen(root, own)  # those who come later need the next round
    sentences = work()
    is_chosen(root, f"{own}-over")
    return sentences


def computed_once(file: str, attempt: str, compute: Callable[[], Any]) -> Any:
    """Return the plain values from ``compute``, which one process calls and leaves in ``file`` for the others of this attempt."""
    claim = f"{file}-{attempt}"
    for _ in _polls(RESULT_WAIT_S):
        with contextlib.suppress(OSError, ValueError), open(file) as result:
            if result.readline() == f"{attempt}\n":
                return json.load(result)
        try:
            before = os.stat(os.path.dirname(file))
            os.close(os.open(claim, os.O_CREAT | os.O_EXCL, 0o666))
        except FileExistsError:
            continue
        except OSError:
            break
        is_published = False
        try:
            value = compute()
            is_published = _publish(file, attempt, value)
        finally:
            with contextlib.suppress(OSError):
                if not is_published:
                    os.unlink(claim)
                # Old records are pruned by their folder's time.
                os.utime(os.path.dirname(file), ns=(before.st_atime_ns, before.st_mtime_ns))
        return value
    return compute()


def remove_together(directory: str) -> None:
    """Remove a directory of files, as all ranks may do at once. Each stops at the first file that another has removed."""
    with contextlib.suppress(OSError):
        for name in sorted(os.listdir(directory)):
            try:
                os.unlink(os.path.join(directory, name))
            except FileNotFoundError:
                return
            except OSError:  # as for a file that NFS keeps while it is open
                continue
        os.rmdir(directory)


def _publish(file: str, attempt: str, value: Any) -> bool:
    """Write a result, and return whether that has worked."""
    draft = f"{file}-{attempt}.next"
    try:
        with open(draft, "w") as result:
            result.write(f"{attempt}\n{json.dumps(value)}")
        os.replace(draft, file)
    except OSError:
        with contextlib.suppress(OSError):
            os.unlink(draft)
        return False
    return True


def _tasks_in(root: str) -> set[str]:
    with contextlib.suppress(OSError):
        return {name[: -len(_MARK)] for name in os.listdir(root) if name.endswith(_MARK)}
    return set()


def _polls(wait_s: float) -> Iterator[None]:
    began_s = time.monotonic()
    while (waited_s := time.monotonic() - began_s) < wait_s:
        yield
        time.sleep(max(_LEAST_PAUSE_S, waited_s * _PAUSE_SHARE))
