"""Shortens a ``FormGeneration`` to the ranks that have moved, and restores it. Pure.

The entry goes to every node. In full, it would cost the leader the square of the hosts in each recovery.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from distroml.model import Generation, Member
from distroml.model.commands.generations import FormGeneration

FEWEST_RANKS: Final = 64
"""The size of a generation from which its entry is shortened."""


def shortened(command: FormGeneration, last: Generation | None) -> FormGeneration:
    """Return the command without the members whose slot and GPU a member of ``last``, the job's generation, has."""
    new = command.generation
    if last is None or last.number != new.number - 1 or len(new.members) < FEWEST_RANKS:
        return command
    former = {_slot(last, member): member.rank for member in last.members}
    stretches: list[tuple[int, int, int]] = []
    moved: list[Member] = []
    for member in new.members:
        rank, old_rank, count = stretches[-1] if stretches else (-1, -1, 0)
        if (found := former.get(_slot(new, member))) is None:
            moved.append(member)
        elif (member.rank, found) == (rank + count, old_rank + count):
            stretches[-1] = (rank, old_rank, count + 1)
        else:
            stretches.append((member.rank, found, 1))
    nodes = {member.node for member in moved}
    short = replace(
        new,
        members=tuple(moved),
        gpus=tuple(map(new.gpu_of, (*moved, *new.spares))) if new.gpus else (),
        locations={node: place for node, place in new.locations.items() if node in nodes},
    )
    candidate = replace(command, generation=short, reused=tuple(stretches))
    return candidate if restored(candidate, last) == new else command


def restored(command: FormGeneration, last: Generation | None) -> Generation | None:
    """Return the whole generation of a command, or None if it reuses members that ``last`` does not have."""
    short, before = command.generation, last.members if last else ()
    if not command.reused or last is None:
        return None if command.reused else short
    gpus = dict(zip((place.rank for place in short.places), short.gpus, strict=False))
    members = list(short.members)
    for rank, old_rank, count in command.reused:
        if not 0 <= old_rank < old_rank + count <= len(before):
            return None
        for new_rank, member in enumerate(before[old_rank : old_rank + count], rank):
            members.append(member if member.rank == new_rank else replace(member, rank=new_rank))
            gpus[new_rank] = last.gpu_of(member)
    members.sort(key=lambda member: member.rank)
    known = last.locations | short.locations
    return replace(
        short,
        members=tuple(members),
        gpus=tuple(gpus[rank] for rank in sorted(gpus)) if any(gpus.values()) else (),
        locations={member.node: known[member.node] for member in members if member.node in known},
    )


def _slot(generation: Generation, member: Member) -> tuple[str, int, int, str]:
    return member.node, member.incarnation, member.local_rank, generation.gpu_of(member)
