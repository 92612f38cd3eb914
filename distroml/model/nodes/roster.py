"""``Roster``: the hosts that files are placed on, with as much of their history as the placement depends on. Pure."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct

from distroml.model.nodes.node import Node, NodeStatus


class Roster(Struct, frozen=True, gc=False, kw_only=True):
    """Numbered posts, and who is at each.

    A host that comes takes the post that was given up last, or a new one if none is vacant. That undoes the last
    departure, which need not be remembered then. So there are never more posts than there were hosts at one time.
    """

    hosts: tuple[str, ...] = ()
    """At each post; empty at a vacant one."""
    vacant: tuple[int, ...] = ()
    """Posts, in the order in which they were given up."""

    def following(self, nodes: Mapping[str, Node]) -> Roster:
        """The roster of those of ``nodes`` that may get ranks. Several come or go in a fixed order."""
        present = {
            name for name, node in nodes.items() if node.status is NodeStatus.ALIVE and node.slots
        }
        hosts, vacant = list(self.hosts), list(self.vacant)
        for post, name in enumerate(self.hosts):
            if name and name not in present:
                hosts[post] = ""
                vacant.append(post)
        for name in sorted(present.difference(hosts)):
            if vacant:
                hosts[vacant.pop()] = name
            else:
                hosts.append(name)
        return Roster(hosts=tuple(hosts), vacant=tuple(vacant))
