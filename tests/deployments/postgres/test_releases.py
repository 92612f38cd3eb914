"""Today's nodes take over the tables and the outboxes that a release has left."""

import pytest

from distroml.local_cluster import LocalCluster
from tests.compat.archives import DATABASE, WITH_ALL_FORMATS, archive_of, open_archive
from tests.compat.memory import drop_assumed_echoes, forgotten, of_database
from tests.deployments.postgres.server import WAIT_S
from tests.deployments.postgres.test_cluster import flags, written
from tests.warm.client import warm


@pytest.mark.parametrize("commit", WITH_ALL_FORMATS)
async def test_runs_in_the_tables_and_in_the_outboxes_are_whole(commit, server, tmp_path):
    known = open_archive(archive_of(commit), tmp_path)
    for run in known.database.values():
        drop_assumed_echoes(run["incidents"]["incidents"])
    server.run_client("psql", "--quiet", "--set=ON_ERROR_STOP=1", f"--file={tmp_path / DATABASE}")
    dumped = await server.ask("SELECT run_id FROM runs")
    assert [run_id in dumped for run_id in known.database] == [True, False]
    cluster = LocalCluster(tmp_path, auth=True, **warm(slots=0, arguments=flags(server)))
    async with cluster, cluster.client(timeout_s=WAIT_S) as client:
        await written(cluster)
        assert forgotten(known.database, await of_database(client, known.database)) == []
