"""Assigns the files of a dataset to hosts, evenly and with minimal movement.

File counts per host always differ by at most one. When a host leaves, only its files move; when one joins, only the
files that it receives move. Nothing is stored per file. The placement is computed from the file count and the
``Roster`` by adding the **posts** (the roster's positions for hosts) one at a time, and then removing the vacant ones
in order.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray


def place_files(files: int, posts: int, vacant: Sequence[int] = ()) -> NDArray[np.int32]:
    """Return the post (the host's position in the roster) that each file is assigned to.

    Args:
        vacant: the posts whose hosts have left, in the order in which they left.

    Raises:
        ValueError: all posts are vacant.
    """
    if len(vacant) >= posts:
        raise ValueError(f"there is no host to place {files} files on")
    placed = _dealt(files, posts)
    counts = (files - np.arange(posts) + posts - 1) // posts
    staying = np.arange(posts)
    for post in vacant:
        staying = staying[staying != post]
        quotas = _quotas(files, counts[staying])
        placed[placed == post] = np.repeat(staying, quotas - counts[staying])
        counts[staying] = quotas
    return placed


def _quotas(files: int, counts: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return even file counts per host. The remainder goes to the highest ``counts``, so no host loses a file."""
    share, left_over = divmod(files, len(counts))
    quotas = np.full(len(counts), share)
    quotas[np.argsort(-counts, kind="stable")[:left_over]] += 1
    return quotas


def _dealt(files: int, posts: int) -> NDArray[np.int32]:
    """Return the post (the host's position in the roster) of each file when no host has left.

    Each post has a stack of files, and the stacks are filled level by level. A new post takes its share off the top,
    which keeps the stacks level and moves no other file. This function runs that process backwards, with each file
    labeled by its final post, until all files are on the first stack in their original order.
    """
    posts = max(1, min(posts, files))  # any additional posts get no files
    stacks = np.arange(posts, dtype=np.int32).repeat(-(-files // posts)).reshape(posts, -1)
    for left in range(posts - 1, 0, -1):
        if stacks.shape[1] * left < files:
            higher = np.empty((left + 1, 2 * stacks.shape[1]), np.int32)
            higher[:, : stacks.shape[1]] = stacks[: left + 1]
            stacks = higher
        share = files // (left + 1)
        _put_back(stacks[left, :share], stacks[:left], files - share)
    return stacks[0, :files]


def _put_back(taken: NDArray[np.int32], stacks: NDArray[np.int32], filled: int) -> None:
    """Append the files ``taken`` to the per-host ``stacks`` round-robin, after the ``filled`` files already there."""
    level, first = divmod(filled, len(stacks))
    head = min(len(taken), len(stacks) - first)
    stacks[first : first + head, level] = taken[:head]
    whole, tail = divmod(len(taken) - head, len(stacks))
    if whole:
        stacks[:, level + 1 : level + 1 + whole] = (
            taken[head : len(taken) - tail].reshape(whole, -1).T
        )
    if tail:
        stacks[:tail, level + 1 + whole] = taken[-tail:]
