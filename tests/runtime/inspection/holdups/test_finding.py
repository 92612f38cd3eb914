"""The rank that keeps the others waiting is named with its place, and nobody is where the evidence does not decide."""

import msgspec
import pytest

from distroml.cli.report.verdicts import MAX_EVIDENCE_LINES
from tests.runtime.inspection.holdups.scenes import (
    BACKWARD,
    CLOSED,
    FINISHED,
    PYTHON,
    READ,
    SILENT,
    SUSPENDED,
    TORCH,
    c10d,
    failed,
    group,
    holdup_of,
    process,
    rank,
    reading,
    verdict_of,
    waiting,
)

GETS = (f"{TORCH}/utils/data/dataloader.py", 1, "_try_get_data"), (f"{PYTHON}/queue.py", 1, "get")
LOOP = (f"{TORCH}/utils/data/_utils/worker.py", 1, "_worker_loop")
IDLE = process(LOOP, (f"{PYTHON}/multiprocessing/queues.py", 1, "get"))
LOADING = process(LOOP, ("/home/me/data.py", 12, "__getitem__"))
OURS = ("/src/distroml/runtime/script/inside/restore/replay/channel.py", 1, "submit")
AT_EXIT = {"root": (f"{PYTHON}/threading.py", 1, "_shutdown"), "groups": [group(10)]}
MEETING = rank(c10d("init_process_group"))


def loading(*children):
    return rank(*GETS, children=children, groups=[group(10)])


def message(call, peer):
    return rank(c10d(call), peers=[peer], groups=[group(10)])


def pending_in(*names, of=(0, 1, 2)):
    return rank(BACKWARD, groups=[group(3, "all_reduce", name=name, ranks=of) for name in names])


def test_the_late_rank_comes_first_with_its_line_and_the_collective_that_it_has_missed():
    verdict = verdict_of(waiting(), reading(line="data = file.read()"), waiting())
    assert (verdict.ranks, verdict.hosts) == ((1,), ("h1",))
    assert verdict.summary == (
        "rank 1 on host h1 hangs in read_shard (train.py:7), while ranks 0, 2 wait in all_reduce"
    )
    assert verdict.evidence == (
        "Rank 1 on host h1: using no CPU; has not entered all_reduce #11 of float[5]",
        "  train.py:90 in <module>",
        "  train.py:7 in read_shard",
        "    data = file.read()",
        "Ranks 0, 2 on hosts h0, h2: waiting for rank 1 in all_reduce #11 of float[5]",
        "  train.py:90 in <module>",
    )


def test_a_hang_deep_in_another_file_shows_the_line_that_led_there():
    upload = ("/home/me/storage.py", 10, "upload"), ("/home/me/storage.py", 5, "send")
    verdict = verdict_of(waiting(), rank(READ, *upload, groups=[group(10)]))
    assert verdict.evidence[1:3] == ("  train.py:7 in read_shard", "  storage.py:5 in send")


BLAMED = {
    "busy": ([waiting(), reading(states="RRSR")], "is still computing in read_shard"),
    "gil": ([waiting(), rank(READ, forced=True)], "(train.py:7), with the GIL held"),
    "suspended": ([waiting(), SUSPENDED], "is suspended"),
    "debugger": ([waiting(), rank(READ, (f"{PYTHON}/bdb.py", 1, "trace"))], "is in a debugger"),
    "loader": (
        [waiting(), loading(IDLE, LOADING, IDLE)],
        "DataLoader worker that is stuck in __getitem__ (data.py:12)",
    ),
    "loader-suspended": ([waiting(), loading(IDLE, *SUSPENDED[0])], "worker that is suspended"),
    "loader-idle": ([waiting(), loading(IDLE)], "hangs on a DataLoader at train.py:90"),
    "never-met": ([MEETING, rank(READ)], "while rank 0 waits in init_process_group"),
    "beside-a-silent-one": ([waiting(), reading(), SILENT], "hangs in read_shard"),
    "no-recorder": ([rank(BACKWARD), rank(READ), rank(c10d("barrier"))], "while ranks 0, 2 wait"),
    "in-place": ([rank(c10d("barrier"), OURS), rank(READ)], "rank 0 waits in barrier"),
    "adapter": ([rank(READ, fact={"waiting_s": 9.0}), rank(READ)], "hangs in read_shard"),
    "chain": ([message("recv", 2), reading(), message("recv", 1)], "ranks 0, 2 wait in recv"),
    "irecv": (
        [rank(READ, line="work.wait()", groups=[group(10)]), reading(), waiting()],
        "hangs in read_shard",
    ),
    "other-call": (
        [waiting(), waiting("barrier"), waiting()],
        "entered barrier at train.py:90 where ranks 0, 2 entered all_reduce",
    ),
    "other-size": (
        [waiting(), waiting(tensors="float[4]"), waiting()],
        "all_reduce of float[4] at train.py:90 where ranks 0, 2 entered all_reduce of float[5]",
    ),
    "fewer-batches": ([waiting(), rank(**AT_EXIT), waiting()], "reached the end of the script"),
    "more-batches": ([FINISHED, waiting(), FINISHED], "entered all_reduce after the other ranks"),
    "cannot-exit": ([waiting(), rank(error="KeyError: 'x'", **AT_EXIT)], "raised KeyError"),
    "last-one": ([FINISHED, reading()], "hangs in read_shard"),
    "timeout": ([failed(), reading(), failed(CLOSED)], "ranks 0, 2 waited in all_reduce"),
    "watchdog": ([failed(has_dump=False), reading()], "hangs in read_shard"),
    "timeout-other-call": ([failed(), failed(call="barrier"), failed()], "entered barrier"),
    "too-late": ([failed(), failed(CLOSED, entered_ago_s=0.1)], "only after other ranks had timed"),
}
UNDECIDED = {
    "two-calls": (
        [waiting(), waiting("barrier")],
        "different collectives: rank 0 on host h0 in all_reduce, rank 1 on host h1 in barrier",
    ),
    "arrived": ([waiting(), waiting()], "although all of its ranks have entered it"),
    "other-shape": ([waiting(tensors="int[2, 3]"), waiting(tensors="int[6]")], "although all"),
    "uneven-exchange": (
        [waiting("all_to_all", f"int[{size}]") for size in (1, 1, 2)],
        "although all",
    ),
    "lost-message": ([message("send", 1), message("recv", 0)], "although all"),
    "all-meet": ([MEETING, MEETING], "init_process_group hangs although"),
    "link": ([failed(), failed(CLOSED, entered_ago_s=8.0)], "although all"),
    "both-receive": ([message("recv", 1), message("recv", 0)], "wait for each other"),
    "other-groups": ([pending_in("a", of=(0, 1)), waiting()], "wait for each other"),
    "same-code": ([reading(), reading()], "all ranks hang in read_shard (train.py:7)"),
    "same-loader": ([loading(LOADING), loading(LOADING)], "all ranks hang on a DataLoader worker"),
    "nobody-waits": ([reading(), rank(), rank()], "none is seen to wait"),
    "silent": ([waiting(), SILENT, waiting()], "rank 1 on host h1 gave no stack"),
    "one-has-left": ([waiting(), rank(**AT_EXIT)], "rank 1 on host h1 reached the end"),
    "caught-the-echo": ([failed(has_dump=False), rank(**AT_EXIT)], "does not show"),
    "snapshot": ([waiting(), rank(OURS, groups=[group(10)])], "does not show"),
}


@pytest.mark.parametrize("case", BLAMED)
def test_rank_1_is_blamed(case):
    ranks, words = BLAMED[case]
    verdict = verdict_of(*ranks)
    assert verdict.ranks == (1,)
    assert verdict.summary.startswith("rank 1 on host h1 ")
    assert words in verdict.summary
    assert verdict.evidence[0].startswith("Rank 1 ")


@pytest.mark.parametrize("case", UNDECIDED)
def test_nobody_is_blamed(case):
    ranks, words = UNDECIDED[case]
    verdict = verdict_of(*ranks)
    assert (verdict.ranks, verdict.hosts) == ((), ())
    assert words in verdict.summary


def test_the_evidence_alone_speaks_of_no_hang_and_no_fault():
    for ranks, _ in (*BLAMED.values(), *UNDECIDED.values()):
        text = " ".join(verdict_of(*ranks).evidence)
        assert not any(word in text for word in ("hang", "stuck", "fault", "blame"))


def test_a_rank_without_a_group_has_missed_the_rendezvous():
    assert "has not entered init_process_group" in verdict_of(MEETING, rank(READ)).evidence[0]


def test_only_a_rank_that_waits_for_nobody_counts_as_computing():
    assert not holdup_of(waiting(states="RRRR"), reading()).is_computing
    assert holdup_of(waiting(), reading(states="RRRR")).is_computing


@pytest.mark.parametrize("account", [{"groups": 7}, {"line": "x" * 9999}, {"peers": ["a"]}])
def test_a_bad_account_leaves_the_stack(account):
    assert "hangs in read_shard" in verdict_of(waiting(), rank(READ, **account)).summary


@pytest.mark.slow
def test_waits_are_followed_through_the_groups_of_512_ranks_to_a_small_verdict():
    def standing(number, late=301):
        row = [*range(number - number % 8, number - number % 8 + 8)]
        tensor = {"name": f"t{row[0]}", "ranks": row}
        data = {"name": f"d{number % 8}", "ranks": [*range(number % 8, 512, 8)]}
        if number == late:
            return reading(groups=[group(6, **tensor), group(2, **data)])
        if late in row:
            return rank(
                c10d("all_gather"), groups=[group(7, "all_gather", **tensor), group(2, **data)]
            )
        return rank(BACKWARD, groups=[group(3, "all_reduce", **data), group(7, **tensor)])

    ranks = [*map(standing, range(512))]
    assert len(msgspec.msgpack.encode(holdup_of(*ranks))) < 4096
    verdict = verdict_of(*ranks)
    assert verdict.ranks == (301,)
    assert (
        "has not entered all_gather #7 of float[5] (group of ranks 296-303)" in verdict.evidence[0]
    )
    assert len(verdict.evidence) <= MAX_EVIDENCE_LINES
