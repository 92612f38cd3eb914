"""What a rank has compiled reaches the cache of the node that takes it over, whole or not at all."""

import math
import os
import socket
import struct
from pathlib import Path
from unittest.mock import Mock

import pytest

from distroml.runtime.control.messages import Join
from distroml.runtime.control.worker_side.barriers import NotMet
from distroml.runtime.script.inside.injected import callers, line
from distroml.runtime.script.inside.injected.compiled.cache import (
    LOADS,
    LOOKS,
    ROOT,
    USES,
    WRITES,
    Cache,
    probed_by,
)
from distroml.runtime.script.inside.injected.compiled.copies import Copies, entries_in
from distroml.runtime.script.inside.injected.compiled.fingerprint import cpu_types
from distroml.runtime.script.worker.compiled import adding, carrier, transfer
from distroml.runtime.script.worker.compiled.carrier import Carrier
from distroml.runtime.script.worker.processes.addresses import LastStart, Offer
from distroml.runtime.script.worker.processes.file_server import FileServer
from distroml.runtime.workspace.workdir import layout

GRAPH, KERNEL, TUNING = "fxgraph/ab/fabc/1", "cd/ccde.main.so", "ef/0ef.best_config"
TRACE = "dynamo/0abc/entry"
LIBRARY = struct.pack("=5s35xQ10xHH2x", b"\x7fELF\2", 64, 8, 2) + bytes(16)
BUILT = {GRAPH: b"graph", KERNEL: LIBRARY, TUNING: b"{}"}


class Node:
    """A node with one rank, whose script uses its cache as torch does."""

    def __init__(self, root, monkeypatch):
        self.run, self.program = layout.RunDirectory(root), root / "programs/1"
        self.program.mkdir(parents=True)
        self.root, self.headers, self._monkeypatch = root / "cache", root / "headers", monkeypatch
        self.server = FileServer(socket.create_server(("127.0.0.1", 0)), self.run)
        self.copies = Copies(str(self.run.handover))
        self.fingerprint, self.is_off = "cpu", False

    def join(self, rank, nodes, check=lambda: None):
        self.rank = rank
        join = Join(
            generation=1, rank=rank, local_rank=0, world_size=2, checkpoint=None, node_rank=rank
        )
        self.carrier = Carrier(self.run, join, [node.offer() for node in nodes])
        self.carrier.fetch(check)
        self.cache = Cache(
            str(self.program), str(self.headers), lambda: self.fingerprint, lambda: self.is_off
        )

    def offer(self):
        server = f"{self.server.key}@127.0.0.1:{self.server.port}"
        return Offer("", "", (), False, LastStart(), files=server, compiled=self.lists)

    @property
    def lists(self):
        return transfer.lists_of(self.run)

    def use(self, use, path):
        self._monkeypatch.setenv(ROOT, str(self.root))
        self._monkeypatch.setenv("RANK", str(self.rank))
        self.cache.on_use(use, path)

    def write(self, name, data):
        (path := self.root / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)
        return str(path)

    def compile(self, files):
        for name, data in files.items():
            self.use(WRITES, self.write(name, data))
        self.carry()

    def carry(self):
        (notes := self.program / line.COMPILED).touch()
        self.carrier.carry(notes, notes.stat().st_size, Path)

    def look_up(self):
        """Return what the cache has when torch looks into it."""
        self.use(LOOKS, str(self.root))
        files = (path for path in self.root.rglob("*") if path.is_file())
        return {str(path.relative_to(self.root)): path.read_bytes() for path in files}


@pytest.fixture
def nodes(tmp_path, monkeypatch):
    """Return the nodes of ranks 0 and 1, and a spare."""
    monkeypatch.setattr(layout, "HANDOVER_RESERVE_BYTES", 0)
    made = [Node(tmp_path / name, monkeypatch) for name in "abc"]
    for rank in (0, 1):
        made[rank].join(rank, made[:2])
    yield made
    for node in made:
        node.server.close()


def replace_the_second(nodes):
    first, lost, spare = nodes
    lost.server.close()
    spare.join(1, [first, spare])
    return spare


def test_all_that_a_rank_has_compiled_outlives_its_node(nodes):
    first, second, _ = nodes
    first.compile({"fxgraph/zz/fzz/1": b"only for rank 0"})
    second.compile(BUILT)
    second.compile(later := {"aotautograd/axy/1": b"for evaluation"})
    assert replace_the_second(nodes).look_up() == BUILT | later


def test_only_what_the_script_has_used_is_taken_from_a_shared_cache(nodes):
    node = nodes[1]
    node.write("fxgraph/zz/fzz/1", b"of another program")
    node.use(USES, str(node.root / TUNING))  # a miss
    node.use(USES, node.write(GRAPH, b"graph"))
    node.use(USES, node.write("triton/0/ABC/kernel.json", b"{}"))
    probe = node.write("gh/cgh.so", LIBRARY)
    node.use(USES, probed_by(["python", "-c", f'cdll.LoadLibrary("{probe}")']))
    node.compile({TUNING: b"{}"})
    assert set(replace_the_second(nodes).look_up()) == {GRAPH, TUNING, "gh/cgh.so"}


def test_a_precompiled_header_is_taken_once_a_kernel_is_loaded(nodes):
    node = nodes[1]
    node.use(USES, str(node.headers / "locks/cab.lock"))
    node.write("../headers/cab.h.gch", b"half")
    node.carry()
    node.write("../headers/cab.h.gch", b"whole")
    node.use(LOADS, node.write(KERNEL, LIBRARY))
    node.carry()
    spare = replace_the_second(nodes)
    assert spare.look_up() == {KERNEL: LIBRARY}
    assert (spare.headers / "cab.h.gch").read_bytes() == b"whole"


def test_what_both_nodes_have_built_is_not_sent(nodes):
    first, second, _ = nodes
    first.compile({GRAPH: b"the first's"})
    second.compile({GRAPH: b"the second's"})
    assert [len(os.listdir(node.copies.files)) for node in (first, second)] == [1, 1]
    assert first.lists.keys() == second.lists.keys() == {0, 1}


def test_a_job_that_compiles_nothing_stores_nothing(nodes):
    nodes[1].carry()
    assert replace_the_second(nodes).look_up() == {}
    assert not any(node.run.handover.exists() for node in nodes)


@pytest.mark.parametrize("difference", [{"fingerprint": "other"}, {"is_off": True}])
def test_another_platform_and_a_disabled_cache_get_nothing(nodes, difference):
    nodes[1].compile(BUILT)
    vars(spare := replace_the_second(nodes)).update(difference)
    assert spare.look_up() == {}


def test_a_rehearsal_fills_a_cache_that_lies_behind_a_link(nodes, monkeypatch):
    nodes[1].compile(BUILT)
    spare = replace_the_second(nodes)
    (spare.program / "link").symlink_to(spare.program)
    spare.root, real = spare.program / "link/cache", spare.program / "cache"
    monkeypatch.setattr(callers, "is_sandboxed", True)
    spare.use(LOOKS, str(spare.root))
    assert (real / GRAPH).read_bytes() == b"graph"


def test_a_node_that_was_silent_once_gets_the_files_later_without_a_warning(
    nodes, monkeypatch, capfd
):
    first, second, _ = nodes
    with monkeypatch.context() as patched:
        patched.setattr(transfer, "connected", Mock(side_effect=ConnectionRefusedError))
        second.compile(BUILT)
    assert "".join(capfd.readouterr()) == ""
    monkeypatch.setattr(carrier, "time", Mock(monotonic=lambda: math.inf))
    second.carry()
    assert len(first.copies.entries(1)) == len(BUILT)


def test_a_file_of_the_nodes_own_cache_stays(nodes):
    nodes[1].compile(BUILT)
    nodes[2].write(TUNING, b"[]")
    assert replace_the_second(nodes).look_up() == BUILT | {TUNING: b"[]"}


@pytest.mark.parametrize(
    ("name", "data"),
    [(KERNEL, LIBRARY[:-1]), (KERNEL, b""), (TUNING, b"{"), (GRAPH, b'loadKernel("/a.cubin")')],
)
def test_a_file_that_could_fail_a_script_is_not_taken(nodes, name, data):
    nodes[1].compile(BUILT | {name: data})
    assert replace_the_second(nodes).look_up().keys() == BUILT.keys() - {name}


@pytest.mark.parametrize("damaged", [0, 2], ids=["before the transfer", "after it"])
def test_a_damaged_copy_is_dropped(nodes, damaged):
    first, second, spare = nodes
    second.compile(BUILT)
    if damaged:
        replace_the_second(nodes)
    next(Path(nodes[damaged].copies.files).glob("*-5-*")).write_bytes(b"giraf")
    spare.join(1, [first, spare])
    assert spare.look_up().keys() == {KERNEL, TUNING}
    assert len(spare.copies.held()) == 2


@pytest.mark.parametrize(
    ("module", "limit", "value", "carried"),
    [
        (adding, "MAX_FILES", 1, {GRAPH}),
        (adding, "MAX_BYTES", 10, {GRAPH, TUNING}),
        (layout, "HANDOVER_RESERVE_BYTES", 2**62, set()),
    ],
)
def test_what_exceeds_a_limit_is_left_out(nodes, monkeypatch, capfd, module, limit, value, carried):
    monkeypatch.setattr(module, limit, value)
    nodes[1].compile(BUILT)
    assert replace_the_second(nodes).look_up().keys() == carried
    assert "no room" in "".join(capfd.readouterr())


def test_a_node_with_a_nearly_full_disk_takes_nothing(nodes, monkeypatch, capfd):
    first, second, _ = nodes
    monkeypatch.setattr(first.run, "can_hand_over", lambda size_bytes: False)
    second.compile(BUILT)
    assert not first.run.handover.exists()
    assert "the disk is nearly full" in "".join(capfd.readouterr())


def test_a_rank_starts_although_its_source_is_gone(nodes):
    first, second, _ = nodes
    second.compile(BUILT)
    first.server.close()
    assert replace_the_second(nodes).look_up() == {}


def test_the_end_of_the_generation_ends_a_transfer(nodes):
    def check():
        raise NotMet

    first, second, spare = nodes
    second.compile(BUILT)
    with pytest.raises(NotMet):
        spare.join(1, [first, spare], check)


def test_the_copies_are_made_anew_after_a_node_is_lost(nodes):
    first, second, _ = nodes
    first.compile(BUILT)
    second.compile({"fxgraph/zz/fzz/1": b"only for rank 1"})
    spare = replace_the_second(nodes)
    first.join(0, [first, spare])
    first.carry()
    assert spare.copies.entries(0) == first.copies.entries(0)
    assert len(spare.copies.held()) == 4


@pytest.mark.parametrize(
    ("own", "others", "expected"),
    [
        ({}, {"a": {}}, None),
        ({}, {"a": {3: 10}, "b": {3: 20, 4: 30}}, ("b", 3)),
        ({3: 10}, {"a": {3: 20}}, ("a", 3)),
        ({3: 20}, {"a": {3: 20, 4: 30}}, None),
        ({}, {"a": {0: 30}, "b": {1: 10}}, ("b", 1)),
    ],
)
def test_a_rank_fetches_its_longest_list_or_else_the_nearest(own, others, expected):
    assert transfer.choose_source(3, own, others) == expected


def test_a_list_names_only_whole_entries_within_the_cache():
    text = f"cpu ../{KERNEL}\ncpu fxgraph/../../a\ncpu /{KERNEL}\ncpu {GRAPH}\ncpu {GRAPH}2"
    assert entries_in(text.encode()) == [f"cpu {GRAPH}"]


def test_cpus_differ_by_their_instructions_and_not_by_their_number_or_clock():
    core = "processor\t: {}\nmodel\t\t: 85\ncpu MHz\t\t: {}\nflags\t\t: {}\n\n".format
    usual = cpu_types(core(0, 2500, "avx2"))
    assert usual == cpu_types(core(0, 3100, "avx2") + core(1, 800, "avx2"))
    assert usual != cpu_types(core(0, 2500, "avx2 avx512f"))


def test_a_trace_of_dynamo_is_its_ranks_own(nodes):
    first, second, spare = nodes
    first.compile({TRACE: b"of rank 0"})
    second.compile({TRACE: b"of rank 1"})
    spare.write(TRACE, b"of a rehearsal as rank 0")
    assert replace_the_second(nodes).look_up() == {TRACE: b"of rank 1"}
