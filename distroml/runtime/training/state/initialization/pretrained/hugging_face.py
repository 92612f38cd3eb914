"""What ``from_pretrained`` would make of a file's tensors, by the conversions of ``transformers`` itself.

Its loader cannot be used, because it makes all tensors at once and replaces the model's parameters.
"""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from types import SimpleNamespace
from typing import Any, NamedTuple

from torch import Tensor

MODEL = "transformers.modeling_utils:PreTrainedModel"
CONVERSIONS = "transformers.conversion_mapping"


class Computed(NamedTuple):
    """A tensor that takes memory, and is therefore made when it is needed."""

    like: Tensor
    """Has its shape and type."""
    make: Callable[[], Tensor]


def like(value: Any) -> Any:
    """What has the shape and type of a value of a file, which may be ``Computed``."""
    return value.like if isinstance(value, Computed) else value


def made(value: Any) -> Any:
    """A value of a file, which may be ``Computed``."""
    return value.make() if isinstance(value, Computed) else value


def converted(
    model: Any, saved: Mapping[str, Any], own: Mapping[str, Any]
) -> Iterator[tuple[str, str, Any]]:
    """Each tensor's name in ``model``, that in the file, and its value. ``own`` has the model's names as keys.

    What has no place in the model keeps the file's name.
    """
    if find_spec(CONVERSIONS) is None:  # before version 5, files had the model's names
        base = f"{model.base_model_prefix}."
        for name, value in saved.items():
            likely = (name, name.removeprefix(base), base + name)
            yield next((one for one in likely if one in own), name), name, value
        return
    loading = import_module("transformers.core_model_loading")
    transforms = import_module(CONVERSIONS).get_model_conversion_mapping(model)
    renamings = [one for one in transforms if isinstance(one, loading.WeightRenaming)]
    converters = [one for one in transforms if isinstance(one, loading.WeightConverter)]
    by_pattern = {pattern: one for one in converters for pattern in one.source_patterns}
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
        except Exception:  # they are of another model, and will be named as such
            yield from ((name, name, saved[name]) for name, _ in parts)
            continue
        for name, shape in shapes.items():
            yield name, parts[0][0], Computed(shape, partial(_one_of, convert, saved, name))


def ignored(model: Any, names: Collection[str], *, are_missing: bool) -> set[str]:
    """Those that the model declares it can do without, or that it has no use for."""
    keys = SimpleNamespace(missing_keys=set(names), unexpected_keys=set(names))
    if find_spec(CONVERSIONS) is not None:
        model._adjust_missing_and_unexpected_keys(keys)
    return set(names) - (keys.missing_keys if are_missing else keys.unexpected_keys)


def leaves_ties_to_file(model: Any) -> bool:
    """Whether it is of the later T5 family, whose configurations always tie a head that their files do not."""
    config = model.config
    return config.model_type == "mt5" or not getattr(config, "scale_decoder_outputs", True)


def was_loaded(model: Any) -> bool:
    """Whether ``from_pretrained`` has made it."""
    return hasattr(model, "_weight_conversions")


def _convert(
    model: Any, rule: Any, target: str, parts: list[tuple[str, str]], saved: Mapping[str, Any]
) -> dict[str, Tensor]:
    converter = copy.deepcopy(rule)  # it collects the tensors
    for name, pattern in parts:
        converter.add_tensor(target, name, pattern, saved[name])
    tensors = converter.convert(target, model=model, config=model.config)
    return {name: one[0] if isinstance(one, list) else one for name, one in tensors.items()}


def _one_of(
    convert: Callable[[Mapping[str, Any]], dict[str, Tensor]], saved: Mapping[str, Any], name: str
) -> Tensor:
    return convert(saved)[name]
