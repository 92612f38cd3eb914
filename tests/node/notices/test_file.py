"""What a notice file may say, and when that counts."""

from __future__ import annotations

import json
import os
import time
from datetime import UTC, datetime
from pathlib import Path

import pytest

from distroml.node.notices import file as notice_file
from distroml.node.notices.file import LEAD_S, OVERDUE_S, WITHDRAWN_S, NoticeFile
from distroml.node.notices.formats import USUAL_S, notice_in

WRITTEN = datetime(2030, 1, 31, 8, 20, tzinfo=UTC).timestamp()


def azure(*events: tuple[str, str, str]) -> str:
    listed = [{"EventType": kind, "Resources": [vm], "NotBefore": at} for kind, vm, at in events]
    return json.dumps({"DocumentIncarnation": 2, "Events": listed})


@pytest.mark.parametrize(
    ("text", "left_s"),
    [
        ("120\n", 120),
        ("2m", 120),
        (f"{WRITTEN + 120}", 120),
        ("2030-01-31T09:22:00+01:00", 120),
        ("2030-01-31 08:22:00", 120),
        ('{"action": "terminate", "time": "2030-01-31T08:22:00Z"}', 120),
        ('{"noticeTime": "2030-01-31T08:20:00Z"}', None),
        ('[{"NotBefore": "31 Jan 2030 08:22:00 GMT", "State": "active"}]', 120),
        ('[{"NotBefore": "31 Jan 2030 08:22:00 GMT", "State": "canceled"}]', None),
        ("TRUE", 30),
        ("FALSE", None),
        ('"TERMINATE_ON_HOST_MAINTENANCE"', 60),
        ("MIGRATE_ON_HOST_MAINTENANCE", None),
        ('{"windowStartTime": "2030-01-31T01:22:00.000-07:00"}', 120),
        ('{"window_start_time": "2030-01-31T08:22:00+00:00"}', 120),
        (azure(("Preempt", "VM_1", "Thu, 31 Jan 2030 08:22:00 GMT")), 120),
        (azure(("Reboot", "vm_1", "Thu, 31 Jan 2030 08:35:00 GMT"), ("Preempt", "vm_1", "")), 30),
        (azure(("Preempt", "vm_2", ""), ("Freeze", "vm_1", "")), None),
        ("", None),
    ],
)
def test_each_form_gives_its_deadline(text: str, left_s: float | None) -> None:
    notice = notice_in(text, WRITTEN, "vm_1")
    assert (notice and notice.deadline) == (left_s and WRITTEN + left_s)


@pytest.mark.parametrize(
    "text", ["<html>404</html>", "-5", "nan", '{"time": "20', '{"a": 1}', "[1]", '{"time": null}']
)
def test_malformed_notice_is_refused(text: str) -> None:
    with pytest.raises(ValueError):
        notice_in(text, WRITTEN)


class Host:
    """A notice file, and clocks that move on request."""

    def __init__(self, path: Path) -> None:
        self.path, self.now, self.wall = path, 0.0, WRITTEN
        self.has_gpus = False
        self.restart()

    def restart(self) -> None:
        self.file = NoticeFile(self.path, clock=lambda: self.now)

    def time(self) -> float:
        return self.wall + self.now

    def write(self, text: str, ago_s: float = 0.0) -> None:
        self.path.write_text(text)
        os.utime(self.path, (self.time() - ago_s,) * 2)

    def left_s(self, after_s: float = 0.0) -> float | None:
        self.now += after_s
        ends_at = self.file.poll()
        return None if ends_at is None else ends_at - self.now


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    host = Host(tmp_path / "notice")
    monkeypatch.setattr(notice_file, time.__name__, host)
    monkeypatch.setattr(notice_file, "since_boot_s", lambda: 100 + host.now)
    monkeypatch.setattr(notice_file, "has_gpus", lambda: host.has_gpus)
    return host


def test_rewritten_notice_or_clock_change_does_not_postpone_the_deadline(host: Host) -> None:
    host.write("120")
    assert host.left_s() == 120
    host.write("")
    assert host.left_s(1) == 119
    host.wall += 3600
    host.write("120")
    assert host.left_s(9) == 110
    host.write("20")
    assert host.left_s() == 20


def test_notice_is_withdrawn_by_removal_and_not_by_an_error_page(
    host: Host, caplog: pytest.LogCaptureFixture
) -> None:
    host.write("120")
    host.left_s()
    host.write("401 - Unauthorized")
    assert [host.left_s(10), host.left_s(10)] == [110, 100]
    assert caplog.text.count("neither seconds nor a time") == 1
    host.write("")
    assert host.left_s(1) == 99
    host.path.unlink()
    assert host.left_s(WITHDRAWN_S) is None


@pytest.mark.parametrize(("text", "ago_s"), [("600", 101), ("30", 31), (f"{WRITTEN - 1}", 0)])
def test_stale_notice_from_before_startup_is_ignored(host: Host, text: str, ago_s: float) -> None:
    host.write(text, ago_s)
    assert host.left_s() is None


def test_a_node_that_is_started_again_has_what_is_left(host: Host) -> None:
    host.write("120", ago_s=50)
    assert host.left_s() == 70


def test_a_clock_that_is_ahead_does_not_take_all_time_to_save(host: Host) -> None:
    host.left_s(600)
    host.write(f"{host.time() - 60}")
    assert host.left_s() == USUAL_S


def test_notice_applies_from_an_hour_before_its_deadline_until_overdue(host: Host) -> None:
    host.write(f"{LEAD_S + 10}")
    assert [host.left_s(), host.left_s(10), host.left_s(LEAD_S + 1)] == [None, LEAD_S, -1]
    assert host.left_s(OVERDUE_S) is None


def test_maintenance_leaves_a_host_with_gpus_an_hour(host: Host) -> None:
    host.has_gpus = True
    host.write("TERMINATE_ON_HOST_MAINTENANCE")
    assert [host.left_s(), host.left_s(3000)] == [3600, 600]


@pytest.mark.parametrize(
    "text",
    [
        "TERMINATE_ON_HOST_MAINTENANCE",
        azure(("Redeploy", "vm_1", "Thu, 31 Jan 2030 08:21:00 GMT")),
    ],
)
def test_what_a_cloud_withdraws_itself_counts_until_then(host: Host, text: str) -> None:
    host.write(text)
    assert [host.left_s(), host.left_s(7260)] == [60, -7200]
    host.restart()
    assert host.left_s() == -7200
    host.write("NONE")
    assert host.left_s(WITHDRAWN_S) is None


WINDOWS = [
    '{"windowStartTime": "2030-01-31T08:21:00Z", "windowEndTime": "2030-01-31T12:21:00Z"}',
    '{"window_start_time": "2030-01-31T08:21:00Z", "window_end_time": "2030-01-31T12:21:00Z"}',
    '[{"NotBefore": "31 Jan 2030 08:21:00 GMT", "NotAfter": "31 Jan 2030 12:21:00 GMT"}]',
]


@pytest.mark.parametrize("text", WINDOWS)
def test_a_maintenance_window_counts_to_its_end(host: Host, text: str) -> None:
    host.write(text)
    assert [host.left_s(), host.left_s(3660)] == [60, -3600]
    host.restart()
    assert [host.left_s(), host.left_s(10_800)] == [-3600, -14_400]
    assert host.left_s(OVERDUE_S) is None


def test_a_window_in_which_the_host_has_booted_is_over(host: Host) -> None:
    host.wall += 600
    host.write(WINDOWS[0])
    assert host.left_s() is None


@pytest.mark.parametrize("end", [None, "", "soon", "2030-01-31T08:00:00Z"])
def test_a_window_without_a_usable_end_is_still_a_notice(host: Host, end: str | None) -> None:
    host.write(json.dumps({"windowStartTime": "2030-01-31T08:21:00Z", "windowEndTime": end}))
    assert [host.left_s(), host.left_s(120), host.left_s(OVERDUE_S)] == [60, -60, None]


def test_a_pipe_or_a_directory_holds_nothing_up(host: Host) -> None:
    os.mkfifo(host.path)
    assert host.left_s() is None
    host.path.unlink()
    host.path.mkdir()
    assert host.left_s() is None
