"""Grouping stacks, and cutting them to a size."""

import msgspec
from hypothesis import given, settings
from hypothesis import strategies as st

from distroml.model.jobs.evidence.stacks import MAIN_THREAD, Stack, Stacks
from distroml.runtime.inspection.dumps import fitted, merged, parsed, unanswered


def test_stacks_are_equal_wherever_a_node_has_the_code_and_the_packages():
    def of(rank, root):
        dump = (
            "Thread 0x7f [loader] (most recent call first):\n"
            f'  File "{root}/lib/python3.12/queue.py", line 3 in get\n'
            f'  File "{root}/venv/lib/python3.12/site-packages/torch/a.py", line 2 in f\n'
            f'  File "{root}/work/train.py", line 1 in <module>\n'
            "  ...\n"
        )
        found = parsed(dump * 2, rank, folders=[f"{root}/work"], in_child=True, forced=False)
        return Stacks(stacks=tuple(found))

    frames = ("...", "train.py:1 in <module>", "torch/a.py:2 in f", "queue.py:3 in get")
    both = Stack(ranks=(0, 1), thread="loader", frames=frames, in_child=True, count=4)
    assert merged([of(1, "/b"), of(0, "/a")]) == Stacks(stacks=(both,))


@settings(max_examples=30)
@given(st.integers(1, 200), st.integers(1, 100), st.integers(2500, 20_000), st.data())
def test_stacks_fit_their_limit_and_keep_both_ends_of_the_suspect(ranks, depth, limit_bytes, data):
    def of(rank, thread):
        frames = tuple(f"{'p' * 60}.py:{rank} in f{at}" for at in range(depth))
        return Stacks(stacks=(Stack(ranks=(rank,), thread=thread, frames=frames),))

    suspect = data.draw(st.integers(0, ranks - 1))
    parts = [of(rank, thread) for rank in range(ranks) for thread in (MAIN_THREAD, "other")]
    cut = fitted(merged([*parts, unanswered([ranks], "away")]), limit_bytes, suspect)
    assert len(msgspec.msgpack.encode(cut)) <= limit_bytes
    assert len(cut.stacks) + len(cut.unanswered) + cut.left_out == 2 * ranks + 1
    (kept,) = (one for one in cut.stacks if (one.ranks, one.thread) == ((suspect,), MAIN_THREAD))
    (whole,) = of(suspect, MAIN_THREAD).stacks
    assert (kept.frames[0], kept.frames[-1]) == (whole.frames[0], whole.frames[-1])
