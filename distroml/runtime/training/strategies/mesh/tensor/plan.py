"""Resolves the adapter's ``tensor_plan`` to the model's layers, and validates it."""

from __future__ import annotations

import re
from collections.abc import Mapping

from torch import nn

from distroml.errors import DistroMLError
from distroml.runtime.training.state.modules.module_names import plain_names
from distroml.runtime.training.torch_compat import parameter_table

COLWISE, COLWISE_GATHER, ROWWISE, EMBEDDING = "colwise", "colwise_gather", "rowwise", "embedding"
LAYER_OF: dict[str, type[nn.Module]] = {
    COLWISE: nn.Linear,
    COLWISE_GATHER: nn.Linear,
    ROWWISE: nn.Linear,
    EMBEDDING: nn.Embedding,
}
MAX_SHOWN = 8
"""The maximum number of layers that an error lists."""


def styles_of(model: nn.Module, plan: Mapping[str, str]) -> dict[nn.Module, str]:
    """Return the tensor-parallel style of each layer that ``plan`` names, in the model's order.

    Raises:
        DistroMLError: the plan does not fit the model; the message names the place.
    """
    plain = plain_names(model)
    paths = dict(model.named_modules())
    modules = {plain(path): module for path, module in paths.items()}
    layers = [
        name for name, layer in modules.items() if isinstance(layer, (nn.Linear, nn.Embedding))
    ]
    known = f"Layers of the model: {', '.join(layers[:MAX_SHOWN]) or 'none that can be sharded'}"
    if not isinstance(plan, Mapping) or not plan:
        raise _refused(
            "must return the layers to shard, such as {'blocks.*.up': 'colwise', 'blocks.*.down': 'rowwise'}. "
            + known
        )
    styles: dict[nn.Module, str] = {}
    for pattern, style in plan.items():
        if not isinstance(style, str) or style not in LAYER_OF:
            raise _refused(f"gives '{pattern}' the style {style!r}; use {', '.join(LAYER_OF)}")
        matches = re.compile(re.escape(str(pattern)).replace(r"\*", "[^.]*")).fullmatch
        # A plan may spell out what a wrapper puts into names.
        names = list(filter(matches, modules)) or [plain(path) for path in paths if matches(path)]
        if not names:
            raise _refused(f"names '{pattern}', which the model does not have. {known}")
        for name in names:
            _check_layer(name, modules[name], modules[name.rpartition(".")[0]], style)
            if styles.setdefault(modules[name], style) != style:
                raise _refused(f"gives '{name}' two styles, {styles[modules[name]]} and {style}")
    _check_tied(modules, styles)
    return {module: styles[module] for module in modules.values() if module in styles}


def dimension_of(style: str | None, leaf: str) -> int | None:
    """Return the dimension along which a layer's parameter ``leaf`` is split, or None if it stays whole."""
    if style is None or leaf not in ("weight", "bias"):
        return None
    if style == ROWWISE:
        return 1 if leaf == "weight" else None
    return 0


def _check_layer(name: str, layer: nn.Module, parent: nn.Module, style: str) -> None:
    kind = LAYER_OF[style]
    is_plain = type(layer).forward is kind.forward and "forward" not in vars(layer)
    if not is_plain or "weight" not in parameter_table(layer):
        raise _refused(
            f"gives '{name}' the style {style}, which is for a plain nn.{kind.__name__}, not for this {type(layer).__name__}"
        )
    if isinstance(parent, nn.MultiheadAttention):
        raise _refused(f"names '{name}', whose weight nn.MultiheadAttention reads. Leave it out")
    if isinstance(layer, nn.Embedding) and (
        layer.max_norm is not None or layer.sparse or layer.scale_grad_by_freq
    ):
        raise _refused(f"cannot shard '{name}' with max_norm, sparse or scale_grad_by_freq")


def _check_tied(modules: Mapping[str, nn.Module], styles: Mapping[nn.Module, str]) -> None:
    seen: dict[nn.Parameter, tuple[str, int | None]] = {}
    for name, module in modules.items():
        for leaf, parameter in module.named_parameters(recurse=False):
            dimension = dimension_of(styles.get(module), leaf)
            other, other_dimension = seen.setdefault(parameter, (name, dimension))
            if other_dimension != dimension:
                raise _refused(
                    f"shards '{other}' and '{name}' in different ways, but they share their {leaf}. Name both or neither; "
                    f"{EMBEDDING} goes with {COLWISE}"
                )


def _refused(what: str) -> DistroMLError:
    return DistroMLError(f"The adapter's tensor_plan(self, model) {what}.")
