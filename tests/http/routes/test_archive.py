"""The archive's routes on a node without a database; ``tests/deploy/postgres`` has one."""

from distroml.http.routes.archive import ROUTES
from tests.http.node import Api


async def test_without_a_database_the_answer_names_the_setting(api: Api) -> None:
    job_id = api.node.submit()
    for route in ROUTES:
        reply = await api.call(route.method, route.path.format(run_id=job_id))
        assert reply.status == 404
        assert b"--database-url" in reply.body
