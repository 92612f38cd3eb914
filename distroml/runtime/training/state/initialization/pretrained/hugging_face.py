"""Applies the weight conversions of ``transformers`` to a file's tensors, as ``from_pretrained`` would.

Its loader cannot be used, because it makes all tensors at once and replaces the model's parameters.
"""

from __future__ import annotations

import copy
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from typing import Any, NamedTuple

from torch import Tensor

MODEL = "transformers.modeling_utils:PreTrainedModel"
CONVERSIONS = "transformers.conversion_mapping"
_ONCE_SAVED = ("rotary_emb.inv_freq", "position_ids")
"""Buffers that old files have, and that models now compute."""


def is_version_4() -> bool:
    """Return whether Transformers is from before version 5, which changed how models are loaded, initialized and tied."""
    return find_spec(CONVERSIONS) is None


class Computed(NamedTuple):
    """A lazily computed tensor, which takes no memory until it is needed."""

    like: Tensor
    """A tensor with the same shape and dtype."""
    make: Callable[[], Tensor]


def like(value: Any) -> Any:
    """Return a stand-in with the shape and dtype of ``value``, without evaluating it if it is ``Computed``."""
    return value.like if isinstance(value, Computed) else value


def made(value: Any) -> Any:
    """Return ``value``, evaluating it first if it is ``Computed``."""
    return value.make() if isinstance(value, Computed) else value


def converted(
    model: Any, saved: Mapping[str, Any], own: Mapping[str, Any]
) -> Iterator[tuple[str, str, Any]]:
    """Yield (model name, file name, value) for each saved tensor. The keys of ``own`` are the model's names.

    A tensor that the model does not have keeps its name from the file.
    """
    if is_version_4():
        yield from ((_renamed(model, name, own), name, value) for name, value in saved.items())
        return
    loading = import_module("transformers.core_model_loading")
    transforms = import_module(CONVERSIONS).get_model_conversion_mapping(model)
    renamings = [
        transform for transform in transforms if isinstance(transform, loading.WeightRenaming)
    ]
    converters = [
        transform for transform in transforms if isinstance(transform, loading.WeightConverter)
    ]
    by_pattern = {
        pattern: converter for converter in converters for pattern in converter.source_patterns
    }
    sources: dict[str, list[tuple[str, str]]] = defaultdict(list)
    for name in sorted(saved, key=loading.dot_natural_key):  # experts by their numbers
        for rules in ((renamings, converters), ([], [])):
            target, pattern = loading.rename_source_key(name, *rules, model.base_model_prefix, own)
            if target in own:
                break
        if target in own and pattern is not None:
            sources[target].append((name, pattern))
        else:
            yield target if target in own else name, name, saved[name]
    for target, parts in sources.items():
        convert = partial(_convert, model, by_pattern[parts[0][1]], target, parts)
        try:
            shapes = convert({name: saved[name].to("meta") for name, _ in parts})
        except Exception:  # they belong to a different model, and are reported as unexpected
            yield from ((name, name, saved[name]) for name, _ in parts)
            continue
        for name, shape in shapes.items():
            yield name, parts[0][0], Computed(shape, partial(_one_of, convert, saved, name))


def ignored(model: Any, names: Collection[str], *, are_missing: bool) -> set[str]:
    """Return the missing or unexpected ``names`` that the model allows a load to ignore."""
    kind = "missing" if are_missing else "unexpected"
    patterns = list(getattr(model, f"_keys_to_ignore_on_load_{kind}", None) or ())
    if not are_missing:
        buffers = [name for name, _ in model.named_buffers()]
        computed = [end for end in _ONCE_SAVED if any(buffer.endswith(end) for buffer in buffers)]
        patterns += [rf"{re.escape(end)}$" for end in computed]
    return {name for name in names if any(re.search(pattern, name) for pattern in patterns)}


def leaves_ties_to_file(model: Any) -> bool:
    """Return whether the weight files, not the config, decide if the output head is tied to the embedding, as in later
    T5s.
    """
    config = model.config
    return config.model_type == "mt5" or not getattr(config, "scale_decoder_outputs", True)


def was_loaded(model: Any) -> bool:
    """Return whether the model was created by ``from_pretrained``."""
    if is_version_4():  # a constructor marks only the modules
        return any(hasattr(parameter, "_is_hf_initialized") for parameter in model.parameters())
    return hasattr(model, "_weight_conversions")


def _renamed(model: Any, name: str, own: Mapping[str, Any]) -> str:
    """Return the model's name for a tensor of a file under version 4, which renames tensors and never reshapes them."""
    current = model._fix_state_dict_key_on_load(name)[0]  # such as BERT's LayerNorm.gamma
    rules = getattr(model, "_checkpoint_conversion_mapping", {}).items()
    moved = next(
        (re.sub(old, new, current) for old, new in rules if re.search(old, current)), current
    )
    base = f"{model.base_model_prefix}."
    likely = (name, moved, moved.removeprefix(base), base + moved)
    return next((candidate for candidate in likely if candidate in own), name)


def _convert(
    model: Any, rule: Any, target: str, parts: list[tuple[str, str]], saved: Mapping[str, Any]
) -> dict[str, Tensor]:
    converter = copy.deepcopy(rule)  # it collects the tensors
    for name, pattern in parts:
        converter.add_tensor(target, name, pattern, saved[name])
    tensors = converter.convert(target, model=model, config=model.config)
    if isinstance(tensors, tuple):  # 5.0 also returns its errors
        tensors = tensors[0]
    return {
        name: tensor[0] if isinstance(tensor, list) else tensor for name, tensor in tensors.items()
    }


def _one_of(
    convert: Callable[[Mapping[str, Any]], dict[str, Tensor]], saved: Mapping[str, Any], name: str
) -> Tensor:
    return convert(saved)[name]
