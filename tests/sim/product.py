"""The versions of the package that a simulated node can run.

The current version and an earlier one are imported side by side, so that nodes of both run in one cluster.
"""

from __future__ import annotations

import functools
import importlib
from types import ModuleType

from tests.compat.versions import FIRST, importable


class Product:
    """The modules of one version that a node is wired from.

    Args:
        package: the name under which it can be imported; see ``tests.compat.versions.importable``.
    """

    def __init__(self, package: str) -> None:
        def module(today: str, at_first: str = "") -> ModuleType:
            name = today if package == "distroml" else at_first or today
            return importlib.import_module(f"{package}.{name}")

        self.commands, self.errors = module("model.commands", "commands"), module("errors")
        self.model, self.spec = module("model"), module("spec")
        self.authentication = module(
            "consensus.transport.authentication", "consensus.authentication"
        )
        self.frames, self.peers = (
            module("consensus.transport.frames", "consensus.frames"),
            module("consensus.transport.peers", "consensus.peers"),
        )
        self.proposer, self.replica = module("consensus.proposer"), module("consensus.replica")
        self.raft, self.raft_types = (
            module("consensus.raft.driver", "consensus.raft"),
            module("consensus.raft.types", "consensus.raft_types"),
        )
        self.state = module("consensus.state")
        self.has_levels = package == "distroml"
        """Whether this version has feature levels, which keep nodes from using all the features that they support."""


TODAY = Product("distroml")


@functools.cache
def first() -> Product:
    """Return the first version that supports rolling upgrades.

    Raises:
        NotInClone: that version's commit is not available in this git clone.
    """
    return Product(importable(FIRST))
