"""In a run that may shrink or grow, a standby process is told as little of its place as the script allows."""

from pathlib import Path

import pytest

from distroml.runtime.script.worker.processes import torchrun_env
from distroml.runtime.script.worker.processes.program import Launch
from distroml.runtime.script.worker.processes.standby.slot import _difference, withheld

ALIASES = {"SLURM_PROCID": "RANK", "SLURM_NTASKS": "WORLD_SIZE"}


def launch(rank, size, *, may_resize=True):
    places = dict.fromkeys(("RANK", "SLURM_PROCID"), str(rank))
    sizes = dict.fromkeys(("WORLD_SIZE", "ROLE_WORLD_SIZE", "SLURM_NTASKS"), str(size))
    of_size = torchrun_env.of_size(ALIASES) if may_resize else ()
    of_place = torchrun_env.of_place(ALIASES) + of_size
    return Launch(["python"], places | sizes, Path(), of_place=of_place, of_size=of_size)


@pytest.mark.parametrize(
    ("may_resize", "read_early", "served"),
    [
        (True, set(), [(2, 4), (2, 3), (0, 2)]),
        (True, {"RANK"}, [(2, 4), (2, 3)]),
        (True, {"RANK", "SLURM_NTASKS"}, [(2, 4)]),
        (False, set(), [(2, 4)]),
    ],
)
def test_it_serves_every_place_that_it_has_not_been_told(may_resize, read_early, served):
    own = launch(2, 4, may_resize=may_resize)
    prepared = own.without(withheld(own, read_early))
    wanted = {place: launch(*place, may_resize=may_resize) for place in [(2, 4), (2, 3), (0, 2)]}
    assert [place for place in wanted if not _difference(prepared, wanted[place])] == served
    assert (prepared == own) == (len(served) == 1)
