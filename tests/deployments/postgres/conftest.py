import contextlib
import tempfile
from pathlib import Path

import pytest

from tests.deployments.postgres.server import Server
from tests.deployments.postgres.voter import Voter


@pytest.fixture(scope="package")
def _server():
    # Not below pytest's directory, which the server's user may not enter.
    with tempfile.TemporaryDirectory(prefix="distroml-postgres-") as directory:
        server = Server(Path(directory))
        yield server
        server.stop()


@pytest.fixture
async def server(_server):
    _server.start()
    await _server.ask("DROP SCHEMA IF EXISTS distroml CASCADE")
    return _server


@pytest.fixture
async def voter(server, tmp_path):
    """``await voter(name)`` starts one; the same name has the same disk."""
    async with contextlib.AsyncExitStack() as stack:

        async def start(name="a", **options):
            made = Voter(server.url, tmp_path / name, **options)
            await made.archiver.open()
            stack.push_async_callback(made.archiver.close)
            stack.callback(made.reader.close)
            return made

        yield start
