"""``Roster``: the hosts that files are placed on, with as much of their history as the placement depends on."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct

from distroml.model.nodes.node import Node, NodeStatus


class Roster(Struct, frozen=True, gc=False, kw_only=True):
    """A stable assignment of hosts to numbered positions, on which the placement of files is based.

    A joining host takes the most recently vacated position, or a new one if none is vacant. That undoes the last
    departure, which then need not be recorded. So there are never more positions than there were hosts at one time.
    """

    hosts: tuple[str, ...] = ()
    """The host at each position, or "" at a vacant one."""
    vacant: tuple[int, ...] = ()
    """The vacant positions, in the order in which they were vacated."""

    def updated_for(self, nodes: Mapping[str, Node]) -> Roster:
        """Return the roster updated, deterministically, to the nodes that are alive and have slots."""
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
