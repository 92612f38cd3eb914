"""Representations of the storage inventory for the API and ``distroml doctor``."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Literal

from msgspec import Meta, Struct

from distroml.consensus.accounting import inventory
from distroml.consensus.state import ClusterState
from distroml.http.views.jobs import Timestamp, timestamp
from distroml.model import GONE
from distroml.model.nodes.loose_files import LooseFiles

LooseStatus = Literal["only-copy", "unreachable", "lost", "replicated", "deleting"]


class LooseView(Struct, frozen=True, kw_only=True):
    """A directory on a node with files that no checkpoint or commit covers."""

    loose_id: str
    node: str
    path: str
    file_count: int
    status: Annotated[
        LooseStatus,
        Meta(
            description="unreachable: the node with the only copy is down; lost: that node is gone"
        ),
    ]
    problem: Annotated[str, Meta(description="why the last attempt to copy the files failed")]
    found_at: Timestamp


class StoredItem(Struct, frozen=True, kw_only=True):
    """An entry of the storage inventory: one type of data of one job or dataset, in one location."""

    owner: Annotated[str | None, Meta(description="owning job or dataset; null if unknown")]
    project: str | None
    kind: inventory.Kind
    size_bytes: Annotated[int, Meta(description="size of one copy")]
    counted_bytes: Annotated[int, Meta(description="bytes that count against the project's quota")]
    store: str
    loose: LooseView | None


class StorageList(Struct, frozen=True, kw_only=True):
    """The storage inventory, with unreplicated loose files first and then the largest items.

    The totals include the items beyond the limit.
    """

    items: list[StoredItem]
    total_items: int
    size_bytes: int
    counted_bytes: int


def storage_list(
    state: ClusterState, *, project: str | None, node: str | None, loose: bool, limit: int
) -> StorageList:
    """List the storage inventory. With ``loose`` or ``node``, list only files that no checkpoint or commit covers."""
    if loose or node is not None:
        records = (
            (name, record) for name, record in state.loose.items() if node in (None, record.node)
        )
        items = [inventory.loose_item(state, name, record) for name, record in records]
    else:
        items = list(inventory.items(state))
    items = [item for item in items if project in (None, item.project)]
    items.sort(key=lambda item: (not item.node, -item.size_bytes))
    return StorageList(
        items=[stored_item(state, item) for item in items[:limit]],
        total_items=len(items),
        size_bytes=sum(item.size_bytes for item in items),
        counted_bytes=sum(item.counted_bytes for item in items),
    )


def stored_item(state: ClusterState, item: inventory.Item) -> StoredItem:
    """Build the API representation of an inventory item."""
    return StoredItem(
        owner=item.owner or None,
        project=item.project or None,
        kind=item.kind,
        size_bytes=item.size_bytes,
        counted_bytes=item.counted_bytes,
        store=item.store,
        loose=loose_view(state, item.loose_id) if item.loose_id else None,
    )


def loose_view(state: ClusterState, loose_id: str) -> LooseView:
    """Build the API representation of a set of loose files."""
    record = state.loose[loose_id]
    return LooseView(
        loose_id=loose_id,
        node=record.node,
        path=record.directory.path,
        file_count=record.directory.file_count,
        status=_status(state, record),
        problem=record.problem,
        found_at=timestamp(record.found_at),
    )


def _status(state: ClusterState, record: LooseFiles) -> LooseStatus:
    if not record.is_only_copy:
        return "deleting" if record.discarded else "replicated"
    if inventory.is_lost(state, record):
        return "lost"
    return "unreachable" if state.nodes[record.node].status in GONE else "only-copy"


def only_copy_warning(state: ClusterState, records: Sequence[LooseFiles]) -> tuple[str, str]:
    """Return the problem and advice messages for loose files whose only copies are on one node."""
    node, files = records[0].node, f"loose files ({inventory.describe(records)})"
    listing = f"'distroml storage ls --node {node}' lists them"
    give_up = "'distroml storage discard ID' gives them up"
    match _status(state, records[0]):
        case "lost":
            return f"{files} were lost with node {node}", f"{listing}, and {give_up}."
        case "unreachable":
            advice = f"Start it with its disk. {listing}, and {give_up}."
            return f"it is down, and has the only copy of {files}", advice
    if problem := next((record.problem for record in records if record.problem), ""):
        advice = f"Fix that, or take them from the host yourself. {listing}, and {give_up}."
        return f"it has the only copy of {files}, and cannot hand them over: {problem}", advice
    advice = f"{listing}, 'distroml storage copy --node {node}' replicates them, and {give_up}."
    return f"it has the only copy of {files}", advice
