"""Schema migrations of the archive.

The schema version is the number of numbered files in ``migrations`` that were applied. Released files never change.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from asyncpg import Connection

MIGRATIONS: Final = tuple(sorted(Path(__file__).with_name("migrations").glob("[0-9]*.sql")))
ADDITIONS: Final = tuple(sorted(Path(__file__).with_name("migrations").glob("addition_*.sql")))
"""Backward-compatible schema changes. They do not raise the version, so an upgrade can be rolled back."""
_LOCK: Final = int.from_bytes(b"distroml")
"""The advisory lock that a migration holds exclusively and all other transactions share."""


class WrongSchema(Exception):
    """The database's schema version or encoding is incompatible with this node."""


async def migrate(connection: Connection, migrations: Sequence[Path] = MIGRATIONS) -> None:
    """Apply all missing migrations and additions atomically, within the caller's transaction."""
    if (encoding := await connection.fetchval("SHOW server_encoding")) != "UTF8":
        raise WrongSchema(f"its encoding is {encoding}; create it with ENCODING 'UTF8'")
    await connection.execute("SET LOCAL statement_timeout = 0")
    await connection.execute(f"SELECT pg_advisory_xact_lock({_LOCK})")
    # IF NOT EXISTS would need the right to create a schema even where there is one.
    if not await connection.fetchval("SELECT true FROM pg_namespace WHERE nspname = 'distroml'"):
        await connection.execute("CREATE SCHEMA distroml")
    await connection.execute(
        "CREATE TABLE IF NOT EXISTS distroml.migrations "
        "(version integer PRIMARY KEY, name text NOT NULL, applied_at timestamptz NOT NULL)"
    )
    applied = await _version(connection, len(migrations))
    for version, file in enumerate(migrations[applied:], applied + 1):
        await connection.execute(file.read_text())
        await connection.execute(
            "INSERT INTO migrations VALUES ($1, $2, now())", version, file.stem
        )
    if len(migrations) == len(MIGRATIONS):
        await connection.execute("CREATE TABLE IF NOT EXISTS additions (name text PRIMARY KEY)")
        for file in await _missing_additions(connection):
            await connection.execute(file.read_text())
            await connection.execute("INSERT INTO additions VALUES ($1)", file.stem)


async def is_behind(connection: Connection) -> bool:
    """Return whether migrations or additions are missing. Raises WrongSchema if the schema is newer."""
    version = await _version(connection, len(MIGRATIONS))
    return version < len(MIGRATIONS) or bool(await _missing_additions(connection))


async def hold(connection: Connection) -> None:
    """Check the schema version, and block migrations until the transaction finishes."""
    await connection.execute(f"SELECT pg_advisory_xact_lock_shared({_LOCK})")
    if await _version(connection, len(MIGRATIONS)) < len(MIGRATIONS):
        raise WrongSchema("no voter has migrated its tables yet")


async def _missing_additions(connection: Connection) -> list[Path]:
    if not await connection.fetchval("SELECT to_regclass('distroml.additions') IS NOT NULL"):
        return list(ADDITIONS)
    applied = {name for (name,) in await connection.fetch("SELECT name FROM additions")}
    return [file for file in ADDITIONS if file.stem not in applied]


async def _version(connection: Connection, known: int) -> int:
    if not await connection.fetchval("SELECT to_regclass('distroml.migrations') IS NOT NULL"):
        return 0
    version: int = await connection.fetchval("SELECT coalesce(max(version), 0) FROM migrations")
    if version > known:
        raise WrongSchema(
            f"its schema has version {version}, and this node knows {known}; upgrade this node"
        )
    return version
