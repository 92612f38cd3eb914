"""Real copies of ``distroml-run`` form a cluster, and lose hosts."""

import contextlib
import signal
import time

import pytest

from chaos import network
from chaos.processes import own_mark
from distroml.cli.report.record import finding, format
from distroml.launcher.rendezvous.network import bound
from distroml.launcher.signals import ECHO_S
from tests.launcher.rendezvous.copies import Copies
from tests.suite.scratch import scratch_directory

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]

SAFE = "the run can lose any one host"
SAVES_AT_CTRL_C = """
import pathlib, time

try:
    print("it trains", flush=True)
    time.sleep(600)
except KeyboardInterrupt:
    print("it saves", flush=True)
    while not pathlib.Path("finish").exists():
        time.sleep(0.05)
    print("it has saved", flush=True)
    time.sleep(600)
"""


@pytest.fixture
def copies():
    with scratch_directory() as directory, contextlib.closing(Copies(directory)) as made:
        yield made


@pytest.fixture
async def hosts():
    if missing := network.missing_for_namespaces():
        pytest.skip(missing)
    made = network.Network(own_mark(), "abc")
    try:
        try:
            await made.set_up()
        except network.NetworkUnusable as error:
            pytest.skip(f"no network namespaces here: {error}")
        yield made
    finally:
        await made.tear_down()


@pytest.fixture
def on_host(hosts, copies):
    """Starts a copy on a host whose own name means 127.0.1.1, and which knows no other name but the first's."""

    def start(name, words):
        host, names = name[0], copies.directory / f"{name}.hosts"
        known = {"a": hosts.addresses["a"], host: "127.0.1.1"}
        lines = ["127.0.0.1 localhost", *(f"{at} gpu-{one}" for one, at in known.items())]
        names.write_text("\n".join(lines) + "\n")
        boot = f'hostname gpu-{host} && mount --bind {names} /etc/hosts && exec "$@"'
        before = [*hosts.inside(host), "unshare", "--mount", "--uts", "sh", "-c", boot, "sh"]
        copies.start(name, f"--rdzv-backend c10d --rdzv-endpoint gpu-a {words}", before)

    return start


@pytest.fixture
def as_pod(copies):
    """Starts a copy on this machine, with the variables that Kubeflow sets."""
    with bound("127.0.0.1", 0) as reserved:
        common = {"PET_MASTER_ADDR": "127.0.0.1", "PET_MASTER_PORT": str(reserved.getsockname()[1])}

        def start(name, rank, words="", **variables):
            copies.start(
                name, words, **{"PET_NNODES": "2", "PET_NODE_RANK": str(rank)} | common | variables
            )

        yield start


@pytest.mark.namespaces
async def test_a_late_third_host_replaces_the_first_which_returns_as_a_spare(
    hosts, copies, on_host
):
    words = "--nnodes 2 --nproc-per-node 2"
    for name in "ba":
        on_host(name, words)
    for name in "ab":
        copies.says(name, f"of 4 meets at {hosts.addresses['a']}", times=2)
    on_host("c", words)
    for name in "bc":
        copies.says(name, SAFE)
    copies.kill("a")
    for name in "bc":
        copies.says(name, f"of 4 meets at {hosts.addresses['c']}", times=2)
    on_host("a2", words)
    copies.says("a2", "this host is a spare")
    assert copies.finish("a2", "b", "c") == [0, 0, 0]
    assert [copies.ranks(name) for name in ("a", "b", "c", "a2")] == [{0, 1}, {2, 3}, {0, 1}, set()]


@pytest.mark.slow
@pytest.mark.namespaces
async def test_a_first_host_that_is_cut_off_founds_no_run_and_rejoins(hosts, copies, on_host):
    for name in "abc":
        on_host(name, "--nnodes 1:3 --rdzv-conf read_timeout=20,keep_alive_interval=2")
    for name in "abc":
        copies.says(name, "of 3 meets")
        copies.says(name, SAFE)  # ranks can start before their launcher has seen the job
    await hosts.impair(1, [network.Impairment(node="a", inbound=True, outbound=True)])
    copies.says("b", "rank 0 of 2")
    copies.says("a", "suspends its ranks")
    await hosts.repair(1)
    copies.says("a", "this host is a spare")
    assert copies.finish(*"abc") == [0, 0, 0]


@pytest.mark.slow
def test_hosts_of_different_sizes_keep_their_order_and_all_end_with_the_failure(copies, as_pod):
    for name, rank, size in (("c", 2, 1), ("b", 1, 2), ("a", 0, 1)):
        as_pod(name, rank, f"--nproc-per-node {size} --max-restarts 0")
    copies.says("a", "rank 0 of 3")
    copies.says("b", "of 3 meets", times=2)
    copies.says("c", "this host is a spare")
    (copies.directory / "fail").touch()
    assert copies.finish(*"abc") == [1, 1, 1]
    assert [copies.output(name).count("of 3 meets") for name in "abc"] == [1, 2, 0]


@pytest.mark.slow
def test_two_hosts_outlive_a_signal_to_each_and_the_death_of_the_only_voter(copies, as_pod):
    as_pod("a", 0)
    as_pod("b", 1)
    copies.says("b", "rank 1 of 2")
    copies.says("a", "dashboard at")  # ranks can start before their launcher has seen the cluster
    for old, new, rank in (("a", "a2", 0), ("b", "b2", 1)):
        copies.processes[old].terminate()
        assert copies.exit_codes(old) != [0]
        as_pod(new, rank)
        copies.says(new, f"rank {rank} of 2")
        copies.says(new, "dashboard at")
    assert "lost its quorum" not in copies.output("b") + copies.output("a2")
    copies.kill("a2")
    as_pod("a3", 0)
    copies.says("b2", "goes on from the state on")
    copies.says("a3", "rank 0 of 2 meets at 127.0.0.1 after 3 restarts")
    assert copies.finish("a3", "b2") == [0, 0]


@pytest.mark.slow
def test_a_copy_finds_the_run_by_its_note_while_the_first_is_gone(copies, as_pod):
    as_pod("a", 0)
    as_pod("b", 1)
    copies.says("b", "rank 1 of 2")
    copies.processes["a"].terminate()
    copies.says("b", "there is no spare")
    as_pod("c", 2, XDG_CACHE_HOME=str(copies.directory / "b"))
    copies.says("c", "rank 0 of 2")
    assert copies.finish("b", "c") == [0, 0]
    assert copies.output("b").count("recovering from") == 1, "a signal costs one restart"
    assert not list(copies.directory.glob("b/**/*.voters"))


@pytest.mark.slow
def test_the_wait_for_a_spare_ends(copies, as_pod):
    as_pod("a", 0)
    as_pod("b", 1, "--rdzv-conf join_timeout=20")
    copies.says("b", "rank 1 of 2")
    copies.processes["a"].terminate()
    assert copies.exit_codes("b") == [1]
    assert "1 of the 2 needed are left, and there is no spare" in copies.output("b")


@pytest.mark.slow
def test_ctrl_c_on_one_host_ends_all_whatever_their_roles(copies, as_pod):
    for rank, name in enumerate("abc"):
        as_pod(name, rank, f"--role {name}: --max-restarts 5")
    copies.says("b", "rank 1 of 2")
    copies.says("c", "this host is a spare")
    copies.processes["b"].send_signal(signal.SIGINT)
    assert copies.exit_codes(*"abc") == [1, 1, 1]
    assert "interrupted by SIGINT" in copies.output("a")
    assert [copies.ranks(name) for name in "abc"] == [{0}, {1}, set()]


@pytest.mark.slow
def test_one_ctrl_c_on_each_host_is_no_second_one(copies, as_pod):
    (copies.directory / "train.py").write_text(SAVES_AT_CTRL_C)
    for rank, name in enumerate("ab"):
        as_pod(name, rank, "--no-standby --shutdown-timeout 600")
    for name in "ab":
        copies.says(name, "it trains")
    late = copies.processes["a"]
    copies.processes["b"].send_signal(signal.SIGINT)
    copies.says("a", "it saves")
    late.send_signal(signal.SIGINT)
    copies.until("an answer", lambda: "already ending" in copies.output("a") or late.poll())
    (copies.directory / "finish").touch()
    copies.until("the save", lambda: "it has saved" in copies.output("a") or late.poll())
    assert "it has saved" in copies.output("a")

    time.sleep(ECHO_S)
    late.send_signal(signal.SIGINT)
    assert copies.exit_codes("a") == [1]


@pytest.mark.slow
def test_the_spare_of_a_single_host_takes_over_and_has_its_node_rank_alone(copies, as_pod):
    for name, rank in (("a", 0), ("b", 1)):
        as_pod(name, rank, PET_NNODES="1")
    copies.says("b", "this host is a spare")
    as_pod("twin", 1, PET_NNODES="1")
    assert copies.exit_codes("twin") == [1]
    assert "--node-rank 1 was also given" in copies.output("twin")
    copies.kill("a")
    copies.says("b", "rank 0 of 1 meets")
    assert "after 1 restarts" in copies.output("b")
    assert copies.finish("b") == [0]


@pytest.mark.slow
def test_a_survivor_and_a_shared_folder_both_have_the_story_of_a_lost_host(copies, as_pod):
    for rank, name in enumerate("abc"):
        as_pod(name, rank, "--log-dir logs")
    for name in "bc":
        copies.says(name, SAFE)
    copies.kill("a")
    copies.says("c", "of 2 meets")
    assert copies.finish("b", "c") == [0, 0]
    (whole,) = finding.story_at(str(copies.directory / "logs"), {}, pytest.fail)
    assert sorted(launcher.ending is None for launcher in whole.launchers) == [False, False, True]
    own = [format.decode(path.read_bytes(), "") for path in copies.directory.glob("logs/*/*.json")]
    for record in (whole, *(record for record in own if record.launchers[0].ending)):
        assert record.job["status"] == "COMPLETED"
        assert "(node rank 0)" in record.incidents[0]["verdict"]["summary"]
        assert any("/logs/lines" in path for path in record.responses)
