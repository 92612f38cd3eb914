"""With 1,024 hosts and 8,192 ranks each message fits a screen and begins with the odd one, and the record stays small."""

import random
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from distroml.cli.report.progress import JobProgress
from distroml.cli.report.record import telling
from distroml.cli.report.record.format import decode
from distroml.cli.report.record.joining import joined
from distroml.cli.report.story import Story
from distroml.launcher import console
from distroml.launcher.story.notices import Notices
from distroml.launcher.story.teller import Teller
from distroml.model.commands import MAX_ENTRY_BYTES
from distroml.model.jobs.evidence.replicas import Comparisons, Look, Rate, Replica, Route, Series
from distroml.model.jobs.evidence.stacks import Collective
from distroml.model.layout.script_facts import ScriptFact
from distroml.model.reports import Standby, WorkerPhase
from tests.cli.report import large
from tests.cli.report.large import CLOSED, HOSTS, NAMES, PATH, RANKS, standing
from tests.runtime.coordinator.health.test_warnings import CLEAR, found, pace

pytestmark = pytest.mark.slow
SCREEN_LINES = 24
ODD = 4099


def flat(lines):
    assert len(lines) <= SCREEN_LINES, lines
    assert max(map(len, lines)) <= 100
    return " ".join(" ".join(lines).split())


def told(run):
    """Return what a terminal says of a run's incidents, once it is known that they and the summary fit."""
    job, listed, timeline = run.bodies().values()
    story = Story("train.py", console.COLUMNS, "gpu0000")
    story.about(job | {"incidents": 0}, None, 0)
    messages = story.about(job, listed["incidents"], 1, timeline)
    ending = story.ending(job, listed["incidents"], timeline, "" if job["finished_at"] else "was ended")  # fmt: skip
    reasons = [job["reason"], job["current_generation"]["reason"]]
    assert max(map(len, reasons + [each["reason"] for each in listed["incidents"]])) < 500
    return " ".join(map(flat, [*messages, ending]))


def in_another_collective(rank):
    its = standing(rank)
    other = replace(its.groups[0], recent=(Collective(number=11, name="broadcast"),))
    return replace(its, groups=(other, its.groups[1])) if rank == ODD else its


def anywhere(rank):
    line = random.Random(rank).randrange(6)
    return standing(rank, late=(ODD,), site=f"train.py:{50 + line} in step")


HANGS = {
    "rank 4099 on host gpu0512 hangs in read_shard (train.py:7), while ranks 0-4098, 4100-8191 wait in all_reduce":
        lambda rank: standing(rank, late=(ODD,)),
    "ranks 3, 11, 19, 27, 35, 43, 51, 59 and 504 more on hosts gpu0000, gpu0001, gpu0002 and 509 more hang in read_shard":
        lambda rank: standing(rank, late=range(3, RANKS // 2, 8)),
    "rank 4099 on host gpu0512 entered broadcast at train.py:52 where ranks": in_another_collective,
    "rank 4099 on host gpu0512 hangs in read_shard (train.py:7), while the others wait": anywhere,
    "all_reduce hangs although all of its ranks have entered it": standing,
}  # fmt: skip


@pytest.mark.parametrize("verdict", HANGS, ids=["one", "many", "mismatch", "scattered", "none"])
def test_a_hang_keeps_its_verdict_in_a_small_entry(verdict):
    run = large.training()
    command = run.fails_with(HANGS[verdict])
    assert len(msgspec.msgpack.encode(command)) < MAX_ENTRY_BYTES
    assert f": {verdict}" in told(run)
    (incident,) = run.bodies()[f"{PATH}/incidents"]["incidents"]
    places = incident["cause"]["stacks"]["holdup"]["places"]
    assert min(rank for place in places for rank in place["standing"]["ranks"]) >= 0


ENDS = {
    "rank 4099 on host gpu0512 was killed": lambda rank: (-9, "") if rank == ODD else (1, CLOSED) if rank % 3 else None,
    "every rank (ranks 0-8191 on hosts gpu0000, gpu0001, gpu0002 and 1,021 more) raised ValueError":
        lambda rank: (1, "ValueError: bad"),
    "all ranks lost the connection to a peer": lambda rank: (1, CLOSED),
}  # fmt: skip


@pytest.mark.parametrize("verdict", ENDS, ids=["killed", "raised", "network"])
def test_ranks_that_end_are_grouped(verdict):
    assert f": {verdict}" in told(large.ends(large.training(), ENDS[verdict]))


def test_a_lost_rack_is_one_failure_and_the_run_shrinks_and_grows():
    run = large.training()
    for name in NAMES[64:96]:
        run.lose(name)
    run.fails_with()
    run.recovers(50).add_hosts(NAMES[HOSTS:])
    run.trains(60, script=ScriptFact(recovery=large.Recovery.SURVIVORS, is_launched=True))
    text = told(run)
    assert "hosts gpu0064, gpu0065, gpu0066 and 29 more, with ranks 512-767, were lost" in text
    assert "from 992 to 1024 hosts, with gpu1024, " in text


def test_a_wait_for_hosts_is_one_short_message():
    run, notices = large.training(), Notices("gpu0000")
    for name in NAMES[400:HOSTS]:
        run.lose(name)
    run.fails_with()
    run.changes(lambda rank: {"phase": WorkerPhase.PARKED})
    run.step(60.0)
    job = run.bodies()[PATH]
    (text,) = notices.about_wait(job, 0) + notices.about_wait(job, 60)
    assert len(text) < 400
    assert "and 621 more" in told(run)


def test_a_start_that_times_out_names_the_rank_that_is_behind():
    run = large.LargeRun()
    run.trains(0, for_s=1.0, phase=WorkerPhase.CONNECTING)
    run.changes(lambda rank: rank == ODD and {"phase": WorkerPhase.SPAWNING})
    run.step(1.0)
    run.passes(3600)
    run.fails_with()
    assert "rank 4099 on host gpu0512" in told(run)[:160]


def series(rank):
    looks = (
        Look(step, Rate(0.1, 0), Replica(1000 * step + (rank == ODD and step > 4), 0, Route.WRAPPER))
        for step in range(1, 21)
    )  # fmt: skip
    return Series(key=1, size=RANKS, looks=tuple(looks))


FINDINGS = {
    "ranks 0-8191 train different models": lambda rank: {"comparisons": Comparisons(series=(series(rank),), is_whole=True), "numerics": CLEAR},
    "the loss became NaN at step 10 on rank 4099 on host gpu0512": lambda rank: {"numerics": found(10, 10) if rank == ODD else CLEAR},
    "ranks 4096-4103 on host gpu0512 keep the others waiting": lambda rank: {"pace": pace(0.9 if rank // 8 == 512 else 0.1)},
}  # fmt: skip


@pytest.mark.parametrize("verdict", FINDINGS, ids=["apart", "nan", "slow"])
def test_a_finding_names_the_odd_ranks(verdict):
    run = large.training()
    run.changes(lambda rank: {"script": ScriptFact(**FINDINGS[verdict](rank))})
    run.step()
    assert f"warning: {verdict}" in (text := told(run))
    assert "gpu0512" in text


def test_only_the_host_of_rank_0_asks_for_all_ranks_and_tells_of_their_standby_processes(capfd):
    warm = Standby(pid=1, ready=True, memory_bytes=2**30, is_warm=True)
    job = large.training().trains(50, standby=warm).bodies()[PATH]
    asked = []
    for host in (7, 0):
        own = job | {"workers": job["workers"][8 * host :][:8]}
        client = SimpleNamespace(job=lambda _, brief=False, own=own: asked.append(brief) or (own if brief else job))  # fmt: skip
        teller = Teller("train.py", lambda _: False)
        for _ in range(2):
            teller.poll(client, "job-1")
    assert asked == [True, True, True, False, True]
    assert capfd.readouterr().err.count("standby processes are warm, and hold 8.0 TiB") == 1
    story = Story("train.py", console.COLUMNS, "gpu0000")
    assert "would cost" in flat(sum(story.about(job, None, 0) + story.about(job | {"step": 51}, None, 9), []))  # noqa: RUF017  # fmt: skip


def test_watching_groups_the_ranks_by_phase():
    run = large.training()
    run.changes(lambda rank: rank == ODD and {"phase": WorkerPhase.RESTORING})
    odd, others = JobProgress(run.bodies()[PATH]).workers()
    assert (odd, len(others) < 120) == (f"rank 4099 on {NAMES[512]} (RESTORING)", True)


def report_of(records):
    record = joined(records)
    fate = telling.fate_of(record, lambda _: False)
    lines = telling.story_lines([record], [fate], 1)
    return record, [flat(part.splitlines()) for part in "\n".join(lines).split("\n\n")]


def test_the_records_of_all_hosts_take_a_third_of_the_home(tmp_path):
    _, bodies = large.eventful()
    whole, short = (large.recorded(bodies, host, tmp_path / str(host)) for host in (256, 5))
    assert len(decode(whole, "").job["workers"]) == RANKS
    assert 5 * len(whole) + HOSTS * len(short) < 100 * 2**20 / 3


@pytest.mark.parametrize("kept", ["all", "voters are behind", "one ordinary host"])
def test_the_report_has_each_failure_whichever_hosts_are_lost(tmp_path, kept):
    records = large.records(tmp_path, are_voters_behind=kept == "voters are behind")
    record, (summary, hang, rack, kill, said) = report_of(records[5:6] if "one" in kept else records)  # fmt: skip
    assert "train.py was ended by SIGTERM after step 70" in summary
    assert "3 restarts cost" in summary
    assert "rank 4099 on host gpu0512 hangs" in hang
    assert "and 29 more, with ranks 512-767, were lost" in rack
    assert "rank 777 on host gpu0097 was killed" in kill
    if "one" in kept:
        assert "run the report on one of the voters: gpu0000, gpu0256," in summary
        return
    assert record.timeline["periods"]
    assert record.incidents[0]["cause"]["stacks"]
    assert "On gpu0064, gpu0065, gpu0066, gpu0067 and 28 more, the launcher ended" in summary
    assert "on gpu0700: the disk of /tmp is full" in said[:100]
