"""A process that has outlived its launcher learns the run's outcome over real sockets, without any shared folder."""

import contextlib
import os
import secrets
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from distroml.launcher.cluster import Host
from distroml.launcher.rendezvous import gathering, meet, network
from distroml.launcher.rendezvous.messages import End
from distroml.launcher.rendezvous.notes import LastWords, Trail, cache_directory
from distroml.launcher.rendezvous.observer import has_finished
from distroml.spec.frameworks.torchrun import OWN_OPTIONS, parse
from tests.launcher.launches import until
from tests.launcher.rendezvous.test_decisions import running

pytestmark = pytest.mark.integration

ENVIRON = {"XDG_CACHE_HOME": os.devnull, "DISTROML_RUN_KEY": secrets.token_hex(32)}


def line_at(port):
    words = f"--nnodes 1 --master-port {port} --rdzv-conf heartbeat_timeout=2 train.py"
    return parse(words.split(), {}, extra=OWN_OPTIONS)


@pytest.mark.parametrize(
    ("end", "knows_voters"),
    [(End(0, "done"), True), (End(0, "done"), False), (End(1, "failed"), True), (None, True)],
    ids=["finished", "through-the-endpoint", "failed", "vanished"],
)
def test_the_outcome_reaches_an_observer(tmp_path, monkeypatch, end, knows_voters):
    monkeypatch.setattr(gathering, "QUIET_S", 0)
    monkeypatch.chdir(tmp_path)
    with contextlib.ExitStack() as stack, ThreadPoolExecutor() as pool:
        ports = [stack.enter_context(network.bound("127.0.0.1", 0)).getsockname()[1] for _ in "ab"]
        member = meet(line_at(ports[0]), Host(Path(tempfile.mkdtemp(dir=tmp_path)), 1, ENVIRON))
        calls = member._calls
        # With the voters known, nothing listens at the observer's endpoint.
        last = LastWords(calls.status.run if knows_voters else None)
        outcome = pool.submit(has_finished, line_at(ports[knows_voters]), ENVIRON, last)
        with contextlib.closing(member):
            until(lambda: calls._knowledge._uninformed)
            with calls.knowledge() as state:
                state.update(end=end)
        assert outcome.result(60) is (end is not None and end.exit_code == 0)


def test_a_trail_outlives_the_process_that_wrote_it():
    trail, status = Trail(), running()[0].status
    assert trail.read() == LastWords()
    if (pid := os.fork()) == 0:
        trail.keep(status, lambda: [status.peer])
        os._exit(0)
    os.waitpid(pid, 0)
    assert trail.read() == LastWords(status.run, [status.peer])


def test_a_user_without_a_home_gets_no_folder_named_after_it(monkeypatch):
    monkeypatch.setattr(os.path, "expanduser", lambda path: path)
    assert cache_directory({}).is_relative_to(os.devnull)
