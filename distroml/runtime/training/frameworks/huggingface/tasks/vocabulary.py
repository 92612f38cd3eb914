"""Grows the embeddings for tokens that a job adds to a pretrained model."""

from __future__ import annotations

from functools import partial
from itertools import count, islice
from typing import Any, Final

import torch
from torch import Tensor, nn

from distroml.runtime.control.worker_side.console import say

ROW_MULTIPLE: Final = 64
"""Embeddings grow to a multiple of this, as in TRL. GPUs are much slower on odd sizes."""
FILLER: Final = "<extra_id_"
"""The prefix of the dummy tokens that fill unused embedding rows."""
_ROWS_AT_ONCE: Final = 1024


def make_room(config: Any, tokenizer: Any) -> None:
    """Increase the config's ``vocab_size`` if the tokenizer has more tokens than the embeddings have rows."""
    text, known = config.get_text_config(), tokenizer.get_vocab()
    needed = max(known.values()) + 1
    if needed <= text.vocab_size:
        return
    # PEFT takes the size of the embeddings from the tokenizer, so each row needs a token.
    fillers = (token for at in count() if (token := f"{FILLER}{at}>") not in known)
    size = needed + tokenizer.add_tokens(list(islice(fillers, -needed % ROW_MULTIPLE)))
    say(f"huggingface: the embeddings grow from {text.vocab_size:,} to {size:,} rows")
    text.vocab_size = size


def extend_when_loaded(model: Any) -> list[str]:
    """Let the embedding and the head load weights with too few rows. Return the names of their weights."""
    layers = (model.get_input_embeddings(), model.get_output_embeddings())
    for layer in layers:
        layer.register_load_state_dict_pre_hook(partial(_extend, len(layer.weight)))
    return [f"{name}.weight" for name, module in model.named_modules() if module in layers]


def _extend(rows: int, _: nn.Module, weights: dict[str, Tensor], prefix: str, *__: Any) -> None:
    """Pad loaded weights to ``rows`` with the mean row, so that new tokens barely change the predictions."""
    for name in (f"{prefix}weight", f"{prefix}bias"):
        if (old := weights.get(name)) is not None and len(old) < rows:
            sums = [block.double().sum(0) for block in old.split(_ROWS_AT_ONCE)]
            mean = (torch.stack(sums).sum(0) / len(old)).to(old.dtype)
            weights[name] = torch.cat([old, mean.expand(rows - len(old), *mean.shape)])
