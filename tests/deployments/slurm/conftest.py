import pytest

from tests.deployments.slurm.site import Site


@pytest.fixture(scope="module")
def started_site(tmp_path_factory):
    site = Site(tmp_path_factory.mktemp("slurm"))
    try:
        site.wait_until_up()
        yield site
    finally:
        site.close()


@pytest.fixture
def site(started_site):
    yield started_site
    started_site.kill_jobs()
