"""A spare host rehearses as the ranks of another, and has a process ready for whichever it takes."""

import contextlib
import re
import signal
from pathlib import Path

import pytest

from distroml.common.host.process_tree import descendants_of, read_proc
from distroml.launcher.ranks.successors import are_awaited
from distroml.launcher.rendezvous.network import bound
from tests.launcher.launches import TORCHRUN, until
from tests.launcher.rendezvous.copies import Copies, kill_tree
from tests.launcher.state.conftest import results_in, updates_in
from tests.launcher.state.test_frameworks import program_of
from tests.suite.scratch import scratch_directory

SCRIPT = """
import os, pathlib, time
from distroml.runtime.script.inside import rehearsal

rank = os.environ["RANK"]
if rehearsal.is_rehearsing():
    assert rehearsal.recording() == rank.encode()
    print("only a rehearsal prints this")
    while not pathlib.Path("may-be-warm").exists():
        time.sleep(0.05)
    rehearsal.await_release()
rehearsal.offer(rank.encode())
print("rank {RANK} of {WORLD_SIZE} meets as {LOCAL_RANK} of host {GROUP_RANK}, role {ROLE_RANK}".format_map(os.environ), f"in {os.getpid()}", flush=True)
while not pathlib.Path("finish").exists():
    time.sleep(0.1)
"""


def worker(node, rank, readiness=None):
    spare = readiness and {"generation": 1, "rank": rank, "readiness": readiness}
    phase = "SPARE" if readiness else "TRAINING"
    return {"node": node, "rank": rank, "current": not readiness, "phase": phase, "spare": spare}


@pytest.mark.parametrize(
    ("spare", "staying", "waits"),
    [
        ((1, "warm"), "abc", True),
        ((0, "rehearsing"), "abc", True),
        ((0, "warm"), "abc", False),
        ((0, "cold"), "abc", False),
        ((1, "cold"), "abc", False),
        ((0, "rehearsing"), "ab", False),
    ],
)
def test_sigterm_waits_only_for_a_spare_that_can_become_warm(spare, staying, waits):
    workers = [worker("a", 0), worker("b", 1), worker("c", *spare)]
    assert are_awaited(workers, "a", staying) == waits
    workers[1]["phase"] = "PARKED"
    assert not are_awaited(workers, "a", staying)


@pytest.mark.slow
def test_a_spare_rehearses_as_a_host_that_has_received_sigterm():
    with (
        scratch_directory() as directory,
        contextlib.closing(Copies(directory)) as copies,
        bound("127.0.0.1", 0) as reserved,
    ):
        (copies.directory / "train.py").write_text(SCRIPT)
        words = f"--nnodes 2 --nproc-per-node 2 --shutdown-timeout 600 --master-addr 127.0.0.1 --master-port {reserved.getsockname()[1]}"
        for number, name in enumerate("abc"):
            copies.start(name, f"{words} --node-rank {number}", DISTROML_REHEARSE_AFTER="0")

        def spares():
            with copies.client("b") as client:
                found = (one["spare"] for one in client.workers()["workers"])
                return sorted((one["rank"], one["readiness"]) for one in found if one)

        def scripts():
            started = descendants_of(copies.processes["c"].pid, set())
            return {
                pid for pid in started if b"train.py" in read_proc(Path(f"/proc/{pid}/cmdline"))
            }

        copies.until("the guess", lambda: spares() == [(2, "rehearsing"), (3, "rehearsing")])
        copies.processes["a"].send_signal(signal.SIGTERM)
        copies.until("the news", lambda: spares() == [(0, "rehearsing"), (1, "rehearsing")])
        assert copies.processes["a"].poll() is None
        assert not copies.ranks("c")
        copies.until("two processes for each rank", lambda: len(scripts()) == 4)
        prepared = scripts()
        (copies.directory / "may-be-warm").touch()
        assert copies.exit_codes("a") == [1]

        copies.says("c", "meets as", times=2)
        starts = sorted(re.findall(r"rank (.+) in (\d+)", copies.output("c")))
        assert [place for place, _ in starts] == [
            f"{rank} of 4 meets as {rank} of host 0, role {rank}" for rank in (0, 1)
        ]
        assert {int(pid) for _, pid in starts} < prepared
        assert copies.finish("b", "c") == [0, 0]
        assert "only a rehearsal" not in "".join(map(copies.output, "abc"))


@pytest.mark.slow
@pytest.mark.frameworks
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("lost", "how"), [(1, "standby process that has rehearsed"), (0, "standby process")]
)
def test_a_spare_takes_a_lost_hosts_rank_in_place_whichever_it_has_rehearsed(
    launch, port, tmp_path, lost, how
):
    program, variables = program_of("accelerate"), {"OMP_NUM_THREADS": "1"}
    own = {"DISTROML_RUN_KEY": bytes(range(32)).hex(), "XDG_CACHE_HOME": str(tmp_path)}
    own |= {"AWAITS_KILL": f"{lost}:5", "DISTROML_REHEARSE_AFTER": "0"}
    line = f"--in-place --nnodes 2 --master-addr 127.0.0.1 --master-port {port} --node-rank"
    hosts = [
        launch(f"{line} {number} {program}", "", env=variables | own, cwd=tmp_path)
        for number in range(3)
    ]

    def logged():
        return "".join(hosts[2].worker_logs())

    def is_warm():
        with hosts[2].client() as client:
            found = [one["spare"] for one in client.workers()["workers"]]
        return {"generation": 1, "rank": 1, "readiness": "warm"} in found

    hosts[lost].prints("awaits its kill")
    until(is_warm, 300)
    until(lambda: all("any one host" in host.story for host in hosts))
    kill_tree(hosts[lost].process.pid)
    start = until(lambda: re.search(r"distroml: (.* takes over|cold start.*)", logged()))[1]
    assert start == f"the {how} takes over"
    for host in (hosts[1 - lost], hosts[2]):
        host.exits(0)
    (
        calm := launch(f"--standalone --nproc-per-node 2 {program}", "", by=TORCHRUN, env=variables)
    ).exits(0)
    outputs = [host.out for host in hosts]
    assert results_in(*outputs) == results_in(calm.out) != []
    assert set(updates_in(*outputs)) == set(updates_in(calm.out))
