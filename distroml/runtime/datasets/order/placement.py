"""Which host each file of a dataset belongs to. Pure.

The hosts' numbers of files differ by one at most, after any history. When a host goes, only its files move; when one
comes, only those that it gets. Nothing is stored for a file: the placement follows from the number of files and the
``Roster``, by dealing the files out as if the posts had come one by one, and then giving up the vacant ones in their order.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray


def place_files(files: int, posts: int, vacant: Sequence[int] = ()) -> NDArray[np.int32]:
    """The post of each file.

    Args:
        vacant: posts that were given up, in that order.

    Raises:
        ValueError: no post is left.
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
    """Equal shares. What is left over goes to those that have most, so that none has to give a file away."""
    share, left_over = divmod(files, len(counts))
    quotas = np.full(len(counts), share)
    quotas[np.argsort(-counts, kind="stable")[:left_over]] += 1
    return quotas


def _dealt(files: int, posts: int) -> NDArray[np.int32]:
    """The post of each file where none is vacant.

    Each post has a stack of files, and the stacks are filled level by level. A further post takes its share off the top:
    then they are filled level by level again, and no other file has moved. This is played backwards, with each file
    marked by its last post, until all are on the first stack, in their order.
    """
    posts = max(1, min(posts, files))  # further ones get nothing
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
    """Continue filling the stacks, which hold ``filled`` files, level by level."""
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
