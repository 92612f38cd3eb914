"""Warns of a variable that was seen to change although the source did not show it, so that no rule merges it."""

from __future__ import annotations

from distroml.runtime.training.state import guesses
from distroml.runtime.training.state.changes.observed.inventory import Address, Inventory
from distroml.runtime.training.state.changes.places import Places
from distroml.runtime.training.state.train_state import TrainState
from distroml.runtime.training.state.values.variables.kinds import info_of


def warn_if_unmerged(address: Address, inventory: Inventory, places: Places) -> None:
    """Warn about a variable that changed during training and needs a merge rule, but has none.

    That the ranks agree on it proves nothing: each may have counted its own samples.
    """
    owner = inventory.owner_of(address)
    if not places.splits_batches or places.get(owner, address.name) or type(owner) is TrainState:
        return
    if info_of(type(inventory.read(address))).kind == "generator":
        return
    info = info_of(type(owner))
    is_attribute = info.is_layer or (info.kind == "record" and address.name not in info.slots)
    path = str(address) if is_attribute else f"self.{address.name}"
    condition = "If build_model creates it" if is_attribute else f"Once it is moved to {path}"
    guesses.unsure(
        f"the rule of {address}",
        f"'{address}' changes during training, and has no rule for merging it.",
        "Each worker keeps its own value, which micro-batches update in turn, as under DDP.",
        f'{condition}, state_rules = {{"{path}": "local"}} confirms that, '
        'and "sum", "mean" or "once" merges it.',
    )
