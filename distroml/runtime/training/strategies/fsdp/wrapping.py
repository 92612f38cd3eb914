"""Chooses the modules that form FSDP units, and assigns each parameter to one of them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from torch import nn

from distroml.errors import DistroMLError

CONTAINERS = (nn.ModuleList, nn.ModuleDict, nn.Sequential)


def default_units(model: nn.Module) -> list[nn.Module]:
    """Return the default FSDP units: the blocks in the model's containers, and the layers next to those."""
    return list(_units_within(model, _size_bytes(model) // 2))


def parameters_by_unit(
    model: nn.Module, units: Iterable[nn.Module]
) -> dict[nn.Module, list[nn.Parameter]]:
    """Group the parameters by their innermost unit. Those in several units, or in none, are listed under ``model``.

    Raises:
        DistroMLError: one of ``units`` is not a module of the model, or has no ``forward``.
    """
    chosen = _checked(model, units)
    unit_of: dict[nn.Parameter, nn.Module] = {}

    def visit(module: nn.Module, unit: nn.Module) -> None:
        for parameter in module.parameters(recurse=False):
            if unit_of.setdefault(parameter, unit) is not unit:
                unit_of[parameter] = model
        for child in module.children():
            visit(child, child if child in chosen else unit)

    visit(model, model)
    by_unit: dict[nn.Module, list[nn.Parameter]] = {model: []}
    for parameter, unit in unit_of.items():
        by_unit.setdefault(unit, []).append(parameter)
    return by_unit


def _units_within(module: nn.Module, most_bytes: int) -> Iterator[nn.Module]:
    for child in module.children():
        is_block = isinstance(module, CONTAINERS) and _size_bytes(child) <= most_bytes
        has_blocks = any(isinstance(inner, CONTAINERS) for inner in child.modules())
        if not _has_forward(child) or (has_blocks and not is_block):
            yield from _units_within(child, most_bytes)
        elif any(weight.dim() > 1 for weight in child.parameters()):
            # This leaves out norms, which are not worth an exchange.
            yield child


def _checked(model: nn.Module, units: Iterable[nn.Module]) -> set[nn.Module]:
    paths = {module: path for path, module in model.named_modules()}
    listed = list(units) if isinstance(units, Iterable) else [units]
    for unit in listed:
        if not isinstance(unit, nn.Module) or unit not in paths:
            raise DistroMLError(
                "The adapter's fsdp_units must return modules of the model, such as list(model.blocks). The "
                f"{type(unit).__name__} that it returned is not one."
            )
        if not _has_forward(unit) and unit is not model:
            raise DistroMLError(
                f"The adapter's fsdp_units returned '{paths[unit]}', which has no forward. Return its members instead."
            )
    return set(listed)


def _has_forward(module: nn.Module) -> bool:
    return getattr(module.forward, "__func__", None) is not nn.Module.forward


def _size_bytes(module: nn.Module) -> int:
    return sum(parameter.nbytes for parameter in module.parameters())
