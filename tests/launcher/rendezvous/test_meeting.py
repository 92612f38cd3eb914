"""Launchers meet over real sockets on loopback, without starting their nodes."""

import contextlib
import secrets
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from distroml.errors import ConfigError, Unavailable
from distroml.launcher.cluster import Host, NoRendezvous
from distroml.launcher.rendezvous import gathering, meet, meeting, network
from distroml.launcher.rendezvous.member import OUTAGE_S
from distroml.launcher.rendezvous.transport import wire
from distroml.node.config.checked import detector_settings, link_limits
from distroml.node.config.settings import NodeSettings
from distroml.spec.frameworks.torchrun import OWN_OPTIONS, parse

KEY = secrets.token_hex(32)
ALONE = "--nnodes 1:2 --rdzv-conf last_call_timeout=0.01"


@pytest.fixture
def join(tmp_path, monkeypatch):
    """Returns a function that takes part in the rendezvous as one launcher."""
    monkeypatch.setattr(gathering, "QUIET_S", 0)
    with contextlib.ExitStack() as stack:
        port = stack.enter_context(network.bound("127.0.0.1", 0)).getsockname()[1]

        def joined(words, key=KEY, host="127.0.0.1"):
            environ = {
                "PET_RDZV_BACKEND": "c10d",
                "PET_RDZV_ENDPOINT": f"{host}:{port}",
                "PET_RDZV_CONF": "join_timeout=60",
                "XDG_CACHE_HOME": str(tmp_path),
                "DISTROML_RUN_KEY": key,
            }
            line = parse([*words.split(), "train.py"], environ, extra=OWN_OPTIONS)
            cluster = meet(line, Host(Path(tempfile.mkdtemp(dir=tmp_path)), 1, environ))
            return stack.enter_context(contextlib.closing(cluster)).settings | {
                "token": cluster.token
            }

        yield joined


def test_copies_on_one_machine_need_no_key_and_stay_on_loopback(join):
    with ThreadPoolExecutor() as pool:
        first, second = pool.map(lambda _: join("--nnodes 2", key=""), range(2))
    late = join("--nnodes 2", key="")
    assert first["peers"] == second["peers"] == late["join"]
    assert first["token"] == second["token"] == late["token"], "or each would submit its own job"
    assert late["listen"].startswith("127.0.0.1:")
    assert len({Path(one["cluster_key_file"]).read_text() for one in (first, second, late)}) == 1


def test_a_node_answers_its_launcher_for_as_long_as_that_waits_for_a_quorum(join):
    assert join(ALONE)["stale_reads_ms"] > 1000 * OUTAGE_S


@pytest.mark.parametrize("option", ["--insecure", "--key-file {}"])
def test_copies_meet_without_the_variable(join, option, tmp_path):
    (file := tmp_path / "key").write_text(f"{KEY}\n")
    file.chmod(0o600)
    words = f"{ALONE} {option.format(file)}"
    assert join(words, key="")["cluster_id"] == join(words, key="")["cluster_id"]


def test_a_name_may_resolve_late(join, monkeypatch):
    answers = iter([frozenset()] * 2)
    monkeypatch.setattr(network, "addresses_of", lambda _: next(answers, {"127.0.0.1"}))
    assert "=master-0:" in join(ALONE, host="master-0")["peers"]


def test_a_silent_host_gets_the_time_that_torchrun_gives_it(join):
    given = join(f"{ALONE},keep_alive_interval=20")
    del given["token"]
    settings = NodeSettings(**given)
    assert detector_settings(settings).silence_s == link_limits(settings).idle_timeout_s == 60


def test_without_a_key_one_line_says_how_to_give_one(join):
    with pytest.raises(ConfigError, match=r"\A.*DISTROML_RUN_KEY.*--key-file.*--insecure.*\Z"):
        join("--nnodes 2", key="", host="gpu-1.invalid")
    with pytest.raises(ConfigError, match="DISTROML_RUN_KEY is a key of 2 bytes"):
        join("--nnodes 2", key="1234")


@pytest.mark.parametrize(
    ("words", "key", "named"),
    [
        ("", bytes(range(32)).hex(), "has another key"),
        ("--insecure", "", "has a key, while this host has --insecure"),
        ("--rdzv-id 7 --in-place", KEY, "--rdzv-id is 7 here but none there, and --in-place"),
    ],
    ids=["key", "insecure", "options"],
)
def test_a_copy_that_differs_is_told_how(join, words, key, named):
    join(ALONE)
    with pytest.raises(ConfigError, match=named):
        join(f"{ALONE} {words}", key=key)


def test_the_key_is_never_sent(join, monkeypatch):
    sent, write = bytearray(), wire.asyncio.StreamWriter.write

    def recording(writer, data):
        sent.extend(data)
        write(writer, data)

    monkeypatch.setattr(wire.asyncio.StreamWriter, "write", recording)
    join(ALONE)
    assert join(ALONE)["cluster_id"].encode() in sent
    assert KEY.encode() not in sent
    assert bytes.fromhex(KEY) not in sent


def test_the_wait_for_the_endpoint_ends_and_names_its_limit(join):
    with pytest.raises(Unavailable, match=r"join_timeout\) of waiting for the rendezvous at 127"):
        join("--nnodes 2 --rdzv-conf is_host=0,join_timeout=0.1")


def test_a_single_host_does_without_an_endpoint_that_serves_another_id(join):
    join("--nnodes 1")
    with pytest.raises(NoRendezvous):
        join("--nnodes 1 --rdzv-id 7")


def test_a_run_past_the_limit_is_refused_before_any_wait(join):
    with pytest.raises(ConfigError, match="at most 1,280 hosts"):
        join("--nnodes 1281")


def test_a_voter_warns_of_too_few_open_files(join, monkeypatch, capfd):
    monkeypatch.setattr(meeting.resource, "getrlimit", lambda _: (500, 500))
    monkeypatch.setattr(meeting.resource, "setrlimit", lambda *_: None)
    join(ALONE)
    assert "the hard limit here is 500" in capfd.readouterr().err
