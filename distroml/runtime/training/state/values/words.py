"""Views bytes as 64-bit words, whose sums any device computes alike and at the speed of its memory."""

from __future__ import annotations

import torch
from torch import Tensor

WORD_BYTES = torch.int64.itemsize


def rows_of_words(data: Tensor, row_words: int) -> tuple[Tensor, Tensor]:
    """Split flat bytes into a table with ``row_words`` words in each row, and the bytes that fill no row."""
    if data.storage_offset() % WORD_BYTES:
        data = data.clone()
    left = data.nbytes % (WORD_BYTES * row_words)
    whole, rest = data.split_with_sizes((data.nbytes - left, left))
    return whole.view(torch.int64).view(-1, row_words), rest
