"""Migrations, and connections that fail."""

import asyncio
import contextlib
import os
import signal

import pytest

from distroml.runtime.integrations.postgres import database, schema
from distroml.runtime.integrations.postgres.database import Database, DatabaseError
from tests.deployments.postgres.server import PASSWORD
from tests.deployments.postgres.voter import database_at, submit

VERSIONS = "SELECT version FROM migrations ORDER BY version"
ALL = [int(file.name[:4]) for file in schema.MIGRATIONS]


async def test_nodes_that_start_together_migrate_once(server):
    nodes = [database_at(server.url) for _ in range(5)]
    await asyncio.gather(*(node.migrate() for node in nodes))
    for node in nodes:
        node.close()
    assert await server.ask(VERSIONS) == ALL


async def test_a_killed_migration_leaves_the_version_before_with_its_rows(server, voter):
    connection = await server.connect()
    async with connection.transaction():
        await schema.migrate(connection, schema.MIGRATIONS[:1])
        await connection.execute("INSERT INTO clusters VALUES ('old', 'old')")
    await connection.execute("BEGIN")
    await schema.migrate(connection)
    server.kill()
    connection.terminate()
    server.start()
    assert await server.ask(VERSIONS) == [1]
    await (await voter()).write()
    assert await server.ask(VERSIONS) == ALL
    assert await server.ask("SELECT cluster_uid FROM clusters ORDER BY 1") == ["old", "one"]


async def test_a_newer_schema_is_refused_and_changes_wait(server, voter, caplog):
    node = await voter()
    await node.write()
    await server.ask("INSERT INTO migrations VALUES (99, 'future', now())")
    node.apply(submit())
    await node.write()
    assert f"version 99, and this node knows {ALL[-1]}; upgrade this node" in caplog.text
    assert await server.ask("SELECT count(*) FROM runs") == [0]
    assert node.archiver.pending


async def test_the_password_is_read_at_each_connect(server):
    node = Database(server.url, iter(["outdated", PASSWORD]).__next__, "a")
    with pytest.raises(DatabaseError, match="password authentication failed"):
        await node.migrate()
    await node.migrate()
    node.close()


async def test_a_server_that_falls_silent_is_given_up(server, monkeypatch):
    node = database_at(server.url)
    await node.migrate()
    async with node.transaction() as connection:
        backend = connection.get_server_pid()
    monkeypatch.setattr(database, "TRANSACTION_TIMEOUT_S", 0.5)

    async def ask():
        async with node.transaction() as connection:
            os.kill(backend, signal.SIGSTOP)
            await connection.execute("SELECT 1")

    try:
        with pytest.raises(DatabaseError, match="no response in time"):
            await ask()
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.kill(backend, signal.SIGCONT)
    assert connection.is_closed()


async def test_the_authorities_of_the_system_are_trusted_and_a_missing_file_is_named(
    server, monkeypatch
):
    url = f"{server.url}?sslrootcert=system"
    with pytest.raises(DatabaseError, match="certificate verify failed"):
        await database_at(url).migrate()
    monkeypatch.setenv("SSL_CERT_FILE", str(server.authority))
    with contextlib.closing(database_at(f"{url}&sslmode=verify-full")) as trusting:
        assert await trusting.migrate()
    with pytest.raises(DatabaseError, match=r"sslrootcert of database_url, absent\.crt,"):
        await database_at(f"{server.url}?sslmode=verify-full&sslrootcert=absent.crt").migrate()
