"""From a stand-in's metadata to the deadline that a node reads."""

import contextlib
import subprocess
import sys
import time
from dataclasses import replace
from datetime import UTC, datetime
from email.utils import formatdate
from types import SimpleNamespace

import pytest

from distroml.node.notices import file as notice_file
from distroml.node.notices import metadata as copying
from distroml.node.notices.file import MAX_BYTES, NoticeFile
from distroml.node.notices.metadata import CLOUDS, Copier, Service
from distroml.runtime.accelerators.vendors import NVIDIA
from distroml.runtime.control.host_clock import since_boot_s
from tests.node.notices.stand_in import (
    CALM,
    CUT_OFF,
    EVENTS,
    MAINTENANCE,
    PREEMPTED,
    SCHEDULED,
    SPOT,
    UPCOMING,
    Metadata,
    serving,
)


def spot(seconds):
    at = datetime.fromtimestamp(time.time() + seconds, UTC)
    return {"action": "terminate", "time": f"{at:%Y-%m-%dT%H:%M:%SZ}"}


def scheduled(seconds):
    at = datetime.fromtimestamp(time.time() + seconds, UTC)
    return [{"Code": "instance-stop", "State": "active", "NotBefore": f"{at:%d %b %Y %T} GMT"}]


def events(seconds, kind="Preempt", machine="gpu-1"):
    at = formatdate(time.time() + seconds, usegmt=True)
    return {"Events": [{"EventType": kind, "Resources": [machine], "NotBefore": at}]}


class Host:
    def __init__(self, cloud, metadata, url, file):
        self.cloud, self.metadata, self.url, self.file = cloud, metadata, url, file
        self.restart()

    def restart(self):
        self.copier = Copier(Service(CLOUDS[self.cloud], self.url), self.file, "gpu-1")

    def left_s(self, answers=()):
        self.metadata.answers.update(answers)
        self.copier.poll_once()
        return NoticeFile(self.file, "gpu-1", clock=lambda: 0.0).poll()


@pytest.fixture
def host_in(tmp_path):
    with contextlib.ExitStack() as stack:

        def start(cloud):
            metadata = Metadata(cloud)
            return Host(cloud, metadata, stack.enter_context(serving(metadata)), tmp_path / "file")

        yield start


@pytest.fixture(autouse=True)
def driver(tmp_path, monkeypatch):
    """The file that shows a GPU's driver; missing at first, whatever this machine has."""
    path = tmp_path / "nvidiactl"
    monkeypatch.setattr(notice_file, "VENDORS", [replace(NVIDIA, drivers=(str(path),))])
    return path


@pytest.fixture
def clock(monkeypatch):
    """The copier's clock, which a test sets ahead."""
    clock = SimpleNamespace(ahead_s=0, time=lambda: time.time() + clock.ahead_s)
    monkeypatch.setattr(copying, "time", clock)
    monkeypatch.setattr(copying, "since_boot_s", lambda: since_boot_s() + clock.ahead_s)
    return clock


def about(seconds):
    return pytest.approx(seconds, abs=14)


@pytest.mark.parametrize(
    ("cloud", "path", "notice", "seconds"),
    [
        ("aws", SPOT, spot, 120),
        ("aws", SCHEDULED, scheduled, 600),
        ("gcp", PREEMPTED, lambda _: "TRUE", 30),
        ("gcp", MAINTENANCE, lambda _: "TERMINATE_ON_HOST_MAINTENANCE", 60),
        ("gcp", UPCOMING, lambda s: {"windowStartTime": spot(s)["time"]}, 900),
        ("azure", EVENTS, events, 30),
    ],
)
def test_a_notice_arrives_and_is_withdrawn(host_in, caplog, cloud, path, notice, seconds):
    host = host_in(cloud)
    assert host.left_s() is None
    assert host.left_s({path: notice(seconds)}) == about(seconds)
    host.metadata.answers = dict(CALM[cloud])
    assert host.left_s() is None
    assert "missed" not in caplog.text


def test_the_earliest_notice_counts_unless_it_is_long_past(host_in):
    host = host_in("aws")
    assert host.left_s({SCHEDULED: scheduled(600), SPOT: spot(120)}) == about(120)
    assert host.left_s({SCHEDULED: scheduled(60)}) == about(60)
    assert host.left_s({SCHEDULED: scheduled(-86_400)}) == about(120)


def test_a_preemption_cuts_the_hour_of_maintenance_short(host_in, clock, driver):
    driver.touch()
    host = host_in("gcp")
    assert host.left_s({MAINTENANCE: "TERMINATE_ON_HOST_MAINTENANCE"}) == about(3600)
    clock.ahead_s = 600
    assert host.left_s({PREEMPTED: "TRUE"}) == about(30)


def test_maintenance_stays_in_the_file_while_it_is_announced(host_in, clock):
    host = host_in("gcp")
    host.left_s({MAINTENANCE: "TERMINATE_ON_HOST_MAINTENANCE"})
    clock.ahead_s = 7200
    assert host.left_s() is not None


def test_a_window_in_which_the_host_has_booted_hides_no_notice(host_in):
    (event,) = scheduled(-since_boot_s() - 60)
    event["NotAfter"] = scheduled(3600)[0]["NotBefore"]
    assert host_in("aws").left_s({SCHEDULED: [event], SPOT: spot(120)}) == about(120)


def test_a_neighbours_event_and_a_freeze_are_no_notice(host_in):
    host = host_in("azure")
    assert host.left_s({EVENTS: events(30, machine="gpu-10")}) is None
    assert host.left_s({EVENTS: events(30, "Freeze")}) is None


def test_an_expired_session_is_renewed_within_the_turn(host_in):
    host = host_in("aws")
    host.left_s()
    host.metadata.token = "session-2"
    assert host.left_s({SPOT: spot(120)}) == about(120)


@pytest.mark.parametrize(
    "failure",
    [(500, ""), (429, ""), (302, ""), CUT_OFF, "<html>", b"\xff", " " * (MAX_BYTES + 1)],
    ids=["error", "throttled", "redirect", "cut off", "page", "bytes", "long"],
)
def test_a_failure_withdraws_nothing_even_over_a_restart(host_in, caplog, failure):
    host = host_in("aws")
    host.left_s({SPOT: spot(120)})
    assert host.left_s({SPOT: failure}) == about(120)
    assert host.left_s() == about(120)
    assert caplog.text.count("are missed until it responds") == 1
    host.restart()
    assert host.left_s() == about(120)


def test_one_failing_path_hides_no_other(host_in):
    assert host_in("aws").left_s({SPOT: (500, ""), SCHEDULED: scheduled(600)}) == about(600)


def test_a_repeated_notice_keeps_its_time(host_in):
    host = host_in("gcp")
    host.left_s({PREEMPTED: "TRUE"})
    before = host.file.stat()
    host.restart()
    host.left_s()
    assert (host.file.stat().st_ino, host.file.stat().st_mtime) == (before.st_ino, before.st_mtime)


def test_no_proxy_is_used(host_in, monkeypatch):
    with serving(lambda _: (502, "")) as proxy:
        monkeypatch.setenv("http_proxy", proxy)
        monkeypatch.setenv("no_proxy", "")
        assert host_in("gcp").left_s({PREEMPTED: "TRUE"}) == about(30)


@pytest.mark.integration
def test_the_program_names_a_wrong_argument(host_in, tmp_path):
    url = host_in("gcp").url
    for arguments, expected in {
        f"gcp --file {tmp_path}/file": "required: --metadata",
        f"gcp --file {tmp_path}/file --metadata {url}/latest": "must be http://ADDRESS",
        f"gcp --file {tmp_path}/no/file --metadata {url}": "no/file cannot be written",
    }.items():
        command = [sys.executable, "-m", "distroml.node.notices", *arguments.split()]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60)
        assert done.returncode != 0
        assert expected in done.stderr
