"""The evidence that a worker gathers about the end of a script."""

import signal
import subprocess

import pytest

from distroml.common.host.memory.oom_kills import OomKills
from distroml.model.jobs.evidence.ends import Proof
from distroml.runtime.script.worker.progress.ends.curve import (
    MAX_EARLY,
    MAX_RECENT,
    MIB,
    Curve,
    Sample,
)
from distroml.runtime.script.worker.progress.ends.memory import MemoryWatch, Rise, proof_of
from distroml.runtime.script.worker.progress.ends.texts import crashed_thread, last_words
from distroml.runtime.script.worker.progress.failure import NativeText

RISE = Rise(at_s=0.0, window_s=0.2, in_group=1, struck=frozenset({7}))


@pytest.mark.parametrize(
    ("rises", "victim", "expected"),
    [
        ([], 7, Proof.INNOCENT),
        ([RISE], 7, Proof.COUNTER),
        ([RISE], None, Proof.COUNTER),
        ([RISE], 8, Proof.INNOCENT),
        ([RISE._replace(struck=frozenset())], None, Proof.INNOCENT),
        ([RISE._replace(is_logged=True)], 7, Proof.INNOCENT),
        ([RISE._replace(in_group=0)], 7, Proof.UNSURE),
        ([RISE._replace(window_s=60.0)], 7, Proof.UNSURE),
    ],
)
def test_a_counter_convicts_only_a_process_that_died_as_it_rose(rises, victim, expected):
    assert proof_of(rises, victim, is_known=True) is expected


def test_a_curve_stays_small_covers_the_whole_start_and_has_a_fine_end():
    curve = Curve()
    for second in range(10_000):
        curve.add(Sample(second, second, second * MIB, 0))
    ages = [sample.age_s for sample in curve.until(9_999)]
    assert MAX_EARLY / 2 < len(ages) <= MAX_EARLY + MAX_RECENT
    assert (ages[0], ages[-3:]) == (9_999, [2, 1, 0])


def test_only_the_last_dump_counts_and_only_if_it_is_of_the_fatal_signal():
    dump = 'Fatal Python error: {}\n\nStack (most recent call first):\n  File "{}", line 1 in f\n'
    dumps = dump.format("Aborted", "helper.py") + dump.format("Segmentation fault", "a.py")
    assert crashed_thread(dumps, signal.SIGSEGV) == '  File "a.py", line 1 in f\n'
    assert crashed_thread(dumps, signal.SIGABRT) == ""


def test_the_last_words_of_an_abort_are_native_codes_and_not_the_scripts():
    heap = "free(): double free detected in tcache 2"
    assert last_words(signal.SIGABRT, "step 7\n", NativeText(of_all_ranks=f"{heap}\nx\n")) == (
        heap,
    )
    assert last_words(signal.SIGABRT, "step 7\n", NativeText("  what():  bad\n")) == ("bad",)
    assert last_words(signal.SIGSEGV, "step 7\n", None) == ()


@pytest.fixture
def watched(tmp_path):
    """Yield a watch, a rank, its standby process, and a function that kills one and sets the kernel's count."""
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/self/mountinfo").write_text("1 0 0:1 / /cg rw - cgroup2 cgroup2 rw")
    (tmp_path / "proc/self/cgroup").write_text("0::/")
    (tmp_path / "cg").mkdir()
    (tmp_path / "cg/memory.events").write_text("oom_kill 0")

    def kill(process, count):
        (tmp_path / "cg/memory.events").write_text(f"oom_kill {count}")
        process.kill()
        process.wait()

    with (
        subprocess.Popen(["cat"], stdin=subprocess.PIPE) as rank,
        subprocess.Popen(["cat"], stdin=subprocess.PIPE) as standby,
    ):
        watch = MemoryWatch(OomKills(tmp_path), tmp_path)
        watch.poll([rank.pid], [standby.pid], 0)
        yield watch, rank, standby, kill


def test_a_standby_process_that_its_worker_has_killed_accounts_for_no_count(watched, tmp_path):
    _, rank, standby, kill = watched
    watch = MemoryWatch(OomKills(tmp_path), tmp_path, dismissed := [])
    watch.poll([rank.pid], [standby.pid], 0)
    dismissed.append(standby.pid)
    kill(standby, 0)
    kill(rank, 1)
    assert watch.kill_of(rank.pid, 0, is_rank=True).proof is Proof.COUNTER


@pytest.mark.parametrize("is_polled", [True, False])
@pytest.mark.parametrize(("count", "expected"), [(1, Proof.INNOCENT), (2, Proof.COUNTER)])
def test_the_kill_of_the_standby_process_accounts_for_exactly_one_count(
    watched, is_polled, count, expected
):
    watch, rank, standby, kill = watched
    kill(standby, 1)
    if is_polled:
        watch.poll([rank.pid], [standby.pid], 1)
    kill(rank, count)
    assert watch.kill_of(rank.pid, 0, is_rank=True).proof is expected
