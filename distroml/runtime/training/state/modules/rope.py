"""Describes the state of Transformers' rotary embeddings, which a decorator updates unseen by source analysis."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from torch import nn

from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.torch_compat import buffer_table, non_persistent_buffers


def dynamic_caches(layer: nn.Module) -> Iterator[tuple[str, str]]:
    """Yield the names of each buffer that a layer scales for its longest input so far, and of that input's length."""
    for prefix, rope_type in _rope_types(layer):
        if "dynamic" in rope_type:
            yield f"{prefix}inv_freq", f"{prefix}max_seq_len_cached"


def separate_frequencies(layers: Iterable[nn.Module]) -> None:
    """Give each layer's current frequencies their own memory, if they share that of its original ones.

    A layer that scales its frequencies for long inputs returns to the original ones for short inputs. It never writes
    to the shared tensor, but merging or loading the buffer does.
    """
    if not arithmetic_flags.keeps_caches_whole():
        return
    for layer in layers:
        for prefix, _ in _rope_types(layer):
            buffers, name = buffer_table(layer), f"{prefix}inv_freq"
            original = getattr(layer, f"{prefix}original_inv_freq", None)
            if original is not None and buffers[name] is original:
                buffers[name] = original.clone()


def _rope_types(layer: nn.Module) -> list[tuple[str, str]]:
    """Return the name prefix and the type of each set of frequencies. Some models have one per kind of attention."""
    types = vars(layer).get("rope_type")
    by_prefix = {f"{kind}_": types[kind] for kind in types} if type(types) is dict else {"": types}
    return [
        (prefix, rope_type)
        for prefix, rope_type in by_prefix.items()
        if isinstance(rope_type, str) and f"{prefix}inv_freq" in non_persistent_buffers(layer)
    ]
