"""The order in which the leader checks more items than fit into a round."""

from __future__ import annotations

from collections.abc import Mapping

from distroml.consensus.state import ClusterState
from distroml.model import Node
from distroml.runtime.storage.peers.repair import ITEMS_PER_ROUND, Check, RepairLoop

COUNT = 3 * ITEMS_PER_ROUND


class AlwaysDue(RepairLoop[int]):
    """Only the last item has a copy on the node ``b``."""

    def __init__(self) -> None:
        self.up = {"a", "b"}
        self.checked: list[int] = []
        super().__init__(lambda: self.up, ClusterState, lambda: True, lambda: 0.0)

    def _items(self, state: ClusterState) -> dict[str, int]:
        return {str(number): number for number in range(COUNT)}

    async def _repair(self, item: int, nodes: Mapping[str, Node]) -> Check:
        self.checked.append(item)
        return Check(nodes, 0, 0, 0.0, frozenset(self.up if item == COUNT - 1 else "a"))


async def test_each_item_gets_its_turn_and_one_that_lost_a_copy_goes_first() -> None:
    rounds = AlwaysDue()
    for _ in range(3):
        await rounds.round()
    assert rounds.checked == list(range(COUNT))
    rounds.up.remove("b")
    await rounds.round()
    assert rounds.checked[COUNT:][:2] == [COUNT - 1, 0]
