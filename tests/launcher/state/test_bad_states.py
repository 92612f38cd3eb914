"""A state that is damaged, cannot be written or leads to an error is no trap."""

import signal
import subprocess

import pytest

from tests.launcher.state.conftest import updates_in

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]
ONE = "--nproc-per-node 1"


def steps_in(chain):
    files = chain.state.glob("states/*/rank-00000-*")
    return sorted(int(file.parent.name.rpartition("-")[2]) for file in files)


def keep_two(chain, **settings):
    """Leave the states of steps 8 and 16. Each run fails two steps after its last snapshot."""
    for update in (11, 19):
        chain.start(options=ONE, FAIL=update, **settings).exits(1)
    assert steps_in(chain) == [8, 16]


def test_a_damaged_state_gives_way_to_the_one_before(chain):
    keep_two(chain)
    pack = next(chain.state.glob("packs/*-step-16/*"))
    data = bytearray(pack.read_bytes())
    data[1000] ^= 1
    pack.write_bytes(data)
    run = chain.start(options=ONE)
    run.exits(0)
    assert "step 16" in run.err
    assert "is damaged" in run.err
    assert updates_in(run.out)[0] == 9


def test_a_state_that_brings_the_same_error_again_gives_way_to_the_one_before(chain):
    keep_two(chain)
    again = chain.start(options=ONE, FAIL=19)
    again.exits(1)
    assert updates_in(again.out) == [17, 18]
    assert "the state may be the cause" in again.err
    last = chain.start(options=ONE)
    last.exits(0)
    assert updates_in(last.out)[0] == 9


def test_within_a_run_the_same_error_again_leads_to_an_older_state(chain):
    chain.start(options=ONE, FAIL=11).exits(1)
    run = chain.start(options=f"{ONE} --max-restarts 2", FAIL=19)
    run.exits(1)
    assert updates_in(run.out) == [*range(9, 19), 17, 18, *range(9, 19)]


def test_weights_that_are_not_finite_are_not_kept(chain):
    run = chain.start(options=ONE, NAN=12, FAIL=19)
    run.exits(1)
    assert "the weights stopped being finite in step 12" in run.story
    assert steps_in(chain) == [11]


def test_a_full_disk_leaves_the_earlier_state_whole_and_says_so(chain):
    chain.state.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=5m", "tmpfs", chain.state]
    if subprocess.run(mount, capture_output=True, check=False).returncode:
        pytest.skip("namespaces cannot be made here")
    try:
        chain.start(options=ONE, FAIL=11, WIDTH=512).exits(1)
        run = chain.start(options=ONE, FAIL=19, WIDTH=512)
        run.exits(1)
        assert "No space left on device" in run.err
        assert "still has the whole state of step 8" in run.err
        assert not list(chain.state.glob("packs/*-step-16/*"))
        last = chain.start(options=ONE, WIDTH=512)
        last.exits(0)
        assert updates_in(last.out)[0] == 9
    finally:
        subprocess.run(["umount", "--lazy", chain.state], check=True)


def test_two_runs_cannot_share_a_directory_and_changes_need_a_confirmation(chain):
    first = chain.start(options=f"{ONE} --shutdown-timeout 2", HANG=11)
    first.prints("update 10.")
    second = chain.start(options=ONE)
    second.exits(1)
    assert f"another run uses it, with pid {first.process.pid}" in second.err
    first.process.send_signal(signal.SIGINT)
    first.exits(1)

    for loop, options, named in (
        ("marked --lr 3", ONE, "'--lr 3' is new"),
        ("marked", "--nproc-per-node 2", "it had 1 rank, and now has 2"),
    ):
        refused = chain.start(loop, options)
        refused.exits(2)
        assert named in refused.err
        assert "--accept-changes" in refused.err
    confirmed = chain.start("marked --lr 3", f"{ONE} --accept-changes")
    confirmed.exits(0)
    assert updates_in(confirmed.out)[0] == 9
