"""PostgreSQL connections, and transactions that time out even if the server stops responding."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Final

import asyncpg

from distroml.errors import ConfigError
from distroml.runtime.integrations.postgres import schema, tls

CONNECT_TIMEOUT_S: Final = 10.0
TRANSACTION_TIMEOUT_S: Final = 60.0
MIGRATION_TIMEOUT_S: Final = 3600.0
IDLE_TIMEOUT_S: Final = 30.0
"""The idle time after which the server aborts a transaction, releasing the locks of a frozen or dead node."""

_FAILURES: Final = (
    OSError,
    asyncpg.PostgresError,
    asyncpg.InterfaceError,
    asyncpg.InternalClientError,
    schema.WrongSchema,
    ConfigError,
)


class DatabaseError(Exception):
    """A transaction failed, or its commit was not confirmed."""


class Database:
    """A pool of PostgreSQL connections that runs at most ``connections`` transactions at a time.

    asyncpg's pool and transactions are not used, because after a timeout they wait for the server to confirm the
    rollback.

    Args:
        password: called for each new connection, so that the password can be rotated.
        node: the name shown in ``pg_stat_activity``.
    """

    def __init__(
        self, url: str, password: Callable[[], str], node: str, connections: int = 1
    ) -> None:
        self.connects = 0
        self._url, self._password, self._node = url, password, node
        self._slots = asyncio.Semaphore(connections)
        self._idle: list[asyncpg.Connection] = []

    def close(self) -> None:
        while self._idle:
            self._idle.pop().terminate()

    async def migrate(self) -> bool:
        """Migrate the schema to this version, and return whether it was older. Raises DatabaseError."""
        async with self._transaction(TRANSACTION_TIMEOUT_S) as connection:
            if not await schema.is_behind(connection):
                return False
        async with self._transaction(MIGRATION_TIMEOUT_S) as connection:
            await schema.migrate(connection)
        return True

    @contextlib.asynccontextmanager
    async def transaction(self) -> AsyncIterator[asyncpg.Connection]:
        """Run a transaction that commits on exit. Raises DatabaseError on failure or a schema version mismatch."""
        async with self._transaction(TRANSACTION_TIMEOUT_S) as connection:
            await schema.hold(connection)
            yield connection

    @contextlib.asynccontextmanager
    async def _transaction(self, timeout_s: float) -> AsyncIterator[asyncpg.Connection]:
        try:
            async with asyncio.timeout(timeout_s), self._slots, self._begun() as connection:
                yield connection
                await connection.execute("COMMIT")
        except _FAILURES as error:
            # Keep only the first line, since the others quote row data.
            raise DatabaseError(str(error).partition("\n")[0] or "no response in time") from error

    @contextlib.asynccontextmanager
    async def _begun(self) -> AsyncIterator[asyncpg.Connection]:
        self._idle = [idle for idle in self._idle if not idle.is_closed()]
        connection = self._idle.pop() if self._idle else await self._connect()
        with contextlib.ExitStack() as unless_usable:
            unless_usable.callback(connection.terminate)
            # Each statement after a lock has to see what its last holder committed.
            begin = "BEGIN ISOLATION LEVEL READ COMMITTED"
            await connection.execute(begin, timeout=CONNECT_TIMEOUT_S)
            try:
                yield connection
            except Exception:
                with contextlib.suppress(*_FAILURES):
                    await connection.execute("ROLLBACK")
                raise
            finally:
                if not connection.is_closed() and not connection.is_in_transaction():
                    unless_usable.pop_all()
                    self._idle.append(connection)

    async def _connect(self) -> asyncpg.Connection:
        connection = await asyncpg.connect(
            self._url,
            password=await asyncio.to_thread(self._password),
            ssl=await asyncio.to_thread(tls.context_for, self._url),
            timeout=CONNECT_TIMEOUT_S,
            server_settings={
                "application_name": f"distroml {self._node}",
                "search_path": "distroml",
                "statement_timeout": f"{TRANSACTION_TIMEOUT_S:g}s",
                "idle_in_transaction_session_timeout": f"{IDLE_TIMEOUT_S:g}s",
            },
        )
        self.connects += 1
        return connection
