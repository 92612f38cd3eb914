"""What a simulated node is made of: the classes of one version of the package.

Today's and an earlier one are imported side by side, so that nodes of both run in one cluster.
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
        """Whether its nodes can be told to use less than they know."""


TODAY = Product("distroml")


@functools.cache
def first() -> Product:
    """The first version that can be upgraded node by node.

    Raises:
        NotInClone: it is not to be had here.
    """
    return Product(importable(FIRST))
