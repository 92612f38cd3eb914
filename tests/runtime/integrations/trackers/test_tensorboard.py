"""Event files as TensorBoard's own library reads them, and where they may be written."""

import asyncio
import math

import pytest

from distroml.runtime.integrations.trackers import events, tensorboard
from distroml.spec.tracking import Tensorboard, TrackerStatus
from tests.runtime.integrations.trackers.rig import Rig, constant


@pytest.fixture
def rig(tmp_path):
    return Rig(tmp_path, Tensorboard(directory=str(tmp_path / "store/my runs")))


@pytest.fixture
def file(tmp_path):
    return tmp_path / "store/my runs/job_job-1/events.out.tfevents.1.distroml"


@pytest.fixture
def points(file):
    """Return a function that reads the losses through a reader that stays open, as in a running TensorBoard."""
    module = pytest.importorskip("tensorboard.backend.event_processing.plugin_event_accumulator")
    reader = module.EventAccumulator(str(file.parent))
    return lambda: [(e.step, e.tensor_proto.float_val[0]) for e in reader.Reload().Tensors("loss")]


@pytest.mark.frameworks
async def test_a_write_that_was_cut_off_is_completed(rig, file, points):
    rig.train(range(1, 11))
    await rig.turn_unconfirmed()
    whole = file.read_bytes()
    file.write_bytes(whole[:-70])
    assert len(points()) < 10
    rig.train(range(5, 13), generation=2, loss=1e300)
    await rig.finish()
    assert file.read_bytes().startswith(whole)
    assert points() == constant(range(1, 11)) + constant([11, 12], math.inf)


@pytest.mark.frameworks
async def test_late_steps_take_their_place(rig, points):
    rig.train([1])
    rig.train([4, 5], generation=2)
    await rig.turn()
    assert points() == constant([1, 4, 5])
    rig.train([2, 3])
    await rig.turn_unconfirmed()
    await rig.finish()
    assert points() == constant(range(1, 6))


@pytest.mark.frameworks
@pytest.mark.parametrize(("limit", "again"), [(4, [1, 2, 3]), (2, [])])
async def test_a_large_run_repeats_only_the_late_curve_if_that_fits(
    rig, points, monkeypatch, limit, again
):
    monkeypatch.setattr(tensorboard, "MAX_REWRITTEN_VALUES", limit)
    rig.train([2, 3], generation=2, loss=1.0, accuracy=0.5)
    await rig.turn()
    rig.train([1])
    await rig.finish()
    assert points() == constant([2, 3, *again])


async def test_wide_rows_leave_the_event_loop_its_turns(rig, monkeypatch):
    encoded = []
    monkeypatch.setattr(events, "scalars", lambda row: encoded.extend(row.values) or b"")
    rig.train(range(40), **{f"layer{number}": 1.0 for number in range(64)})
    turn, most = asyncio.create_task(rig.turn()), 0
    while not turn.done():
        encoded.clear()
        await asyncio.sleep(0)
        most = max(most, len(encoded))
    assert 0 < most <= 256


async def test_a_directory_that_the_next_leader_does_not_share_is_reported(rig, file):
    await rig.turn()
    file.unlink()
    rig.change_leader()
    await rig.turn()
    assert "the voters do not share its directory" in rig.progress.error


async def test_with_accounts_it_must_be_in_a_store_of_the_project(rig, file, tmp_path):
    rig.secure(stores=((tmp_path / "sto").as_uri(),))
    await rig.turn()
    assert "project 'vision' may write to" in rig.progress.error
    assert not (tmp_path / "store").exists()
    rig.secure(stores=((tmp_path / "store").as_uri(),))
    await rig.finish()
    assert not file.stat().st_mode & 0o007


@pytest.mark.parametrize("kind", ["directory", "file", "hard"])
async def test_with_accounts_no_link_leads_out_of_the_store(rig, file, tmp_path, kind):
    foreign = tmp_path / "foreign" / file.name
    foreign.parent.mkdir()
    foreign.write_text("theirs")
    link, target = (file.parent, foreign.parent) if kind == "directory" else (file, foreign)
    link.parent.mkdir(parents=True)
    (link.hardlink_to if kind == "hard" else link.symlink_to)(target)
    rig.secure(stores=((tmp_path / "store").as_uri(),))
    await rig.turn()
    assert rig.progress.status is TrackerStatus.RETRYING
    assert foreign.read_text() == "theirs"
