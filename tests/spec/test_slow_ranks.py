"""``health.slow_ranks`` is refused where it could not act."""

import pytest

from distroml.errors import InvalidSpec
from distroml.spec import convert_spec


def spec(mode, workers=4, **distributed):
    document = {"resources": {"workers": workers}, "distributed": distributed}
    return convert_spec(document | {"health": {"slow_ranks": mode}})


@pytest.mark.parametrize(
    "job",
    [{"workers": 1}, {"strategy": "pipeline"}, {"strategy": "tensor"}],
)
def test_slow_ranks_requires_workers_that_do_the_same_work(job):
    for mode in (None, "off"):
        assert spec(mode, **job).health.slow_ranks == mode
    for mode in ("move", "report"):
        with pytest.raises(
            InvalidSpec, match=r"health\.slow_ranks compares workers .* Leave it out"
        ):
            spec(mode, **job)


def test_slow_ranks_is_accepted_for_a_mesh_with_replicas():
    mesh = {"replica": 2, "pipeline": 2}
    assert spec("move", strategy="pipeline", mesh=mesh).health.slow_ranks == "move"


def test_an_unknown_value_is_told_the_known_ones():
    with pytest.raises(InvalidSpec, match=r"health\.slow_ranks.*move.*report.*off"):
        spec("evict")
