"""A generation's entry names only the ranks that have moved, and every node derives the whole generation from it."""

from __future__ import annotations

import msgspec
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from distroml.model import Member
from distroml.model.commands import FormGeneration
from distroml.model.commands.reuse import FEWEST_RANKS, restored, shortened
from distroml.model.nodes.locations import Location
from tests.builders import Log, fail, form, members, node, submit

HOSTS = FEWEST_RANKS // 8


def formed(number: int, hosts: list[int], *, has_gpus: bool = True) -> FormGeneration:
    ranks = members(*(f"h{host}" for host in hosts for _ in range(8)))
    spares = (Member(len(ranks), 0, "spare", 1),)
    gpus = tuple(f"GPU-{place.node}-{place.local_rank}" for place in ranks + spares if has_gpus)
    locations = {f"h{host}": Location(rack=str(host // 4)) for host in hosts}
    return form("job-1", number, ranks, spares=spares, gpus=gpus, locations=locations)


_HOSTS = st.lists(st.integers(0, 2 * HOSTS), min_size=HOSTS, unique=True)


@given(_HOSTS, _HOSTS, st.booleans())
def test_only_new_hosts_are_named_whatever_their_order(before, after, has_gpus):
    last, whole = (
        formed(1, before, has_gpus=has_gpus).generation,
        formed(2, after, has_gpus=has_gpus),
    )
    short = shortened(whole, last)
    assert {member.node for member in short.generation.members} == {
        f"h{host}" for host in {*after} - {*before}
    }
    assert restored(short, last) == whole.generation


def test_the_entry_that_replaces_a_host_does_not_grow_with_the_others():
    def size_bytes(hosts: int) -> int:
        last = formed(1, [*range(hosts)]).generation
        return len(msgspec.msgpack.encode(shortened(formed(2, [0, 9999, *range(2, hosts)]), last)))

    assert size_bytes(1024) < size_bytes(64) + 16


def test_the_state_has_the_whole_generation_and_refuses_ranks_that_never_were():
    log, hosts = Log(), [*range(HOSTS)]
    for name in ("spare", *(f"h{host}" for host in range(HOSTS + 1))):
        log.ok(node(name, slots=8))
    log.ok(submit(workers=FEWEST_RANKS))
    log.ok(formed(1, hosts, has_gpus=False))
    log.ok(fail("job-1", 1))
    whole = formed(2, [HOSTS, *hosts[1:]], has_gpus=False)
    short = shortened(whole, log.state.jobs["job-1"].generation)
    assert log(replace(short, reused=((8, 9, 56),))).outcome.error == "conflict"
    log.ok(short)
    assert log.state.jobs["job-1"].generation.members == whole.generation.members
