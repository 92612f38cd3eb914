"""Reloads certificates and keys while a node runs, and warns of invalid or expiring ones."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, Protocol

from distroml.errors import ConfigError
from distroml.model.reports import CredentialFact
from distroml.security.credentials import ClusterKeys, key_id, load_cluster_keys

RELOAD_INTERVAL_S: Final = 2.0
EXPIRY_WARNING_S: Final = 14 * 86_400.0
TITLES: Final = {
    "api": "the API's certificate",
    "links": "the certificate of the links",
    "links_ca": "the CA of the links",
    "cluster_key": "the cluster key",
}
"""The display name for each ``CredentialFact.use``."""


class Renewable(Protocol):
    """Credentials that can be reloaded when their files change."""

    refused: str
    """The reason why the files' current contents were rejected, set by ``keep_current``."""

    def reload(self, now: float) -> bool:
        """Reload the files, and return whether their contents had changed.

        Raises:
            ConfigError: the files are invalid; the previous credentials stay in use.
        """

    def in_use(self) -> dict[Path, CredentialFact]:
        """Describe the credentials in use, by source file."""


class ClusterKeyFile:
    """A ``Renewable`` that updates ``keys`` in place from the cluster key file."""

    def __init__(self, keys: ClusterKeys, path: Path) -> None:
        self._keys, self._path = keys, path
        self.refused = ""

    def reload(self, now: float) -> bool:
        before, self._keys.all = self._keys.all, load_cluster_keys(self._path).all
        return self._keys.all != before

    def in_use(self) -> dict[Path, CredentialFact]:
        ids = tuple(map(key_id, self._keys.all))
        return {self._path: CredentialFact(use="cluster_key", shown=ids[0], accepted=ids)}


async def keep_current(
    files: Renewable,
    who: str,
    what: str,
    log: logging.Logger,
    interval_s: float = RELOAD_INTERVAL_S,
) -> None:
    """Reload credentials periodically, and log each problem once.

    ``who`` and ``what`` appear in messages such as "``who`` keeps its previous ``what``".
    """
    logged: set[str] = set()
    while True:
        try:
            if await asyncio.to_thread(files.reload, time.time()):
                ends = [fact.expires_at for fact in files.in_use().values() if fact.expires_at]
                valid = f", valid to {utc(min(ends))}" if ends else ""
                log.info("%s has a new %s%s", who, what, valid)
            files.refused = ""
        except ConfigError as error:
            files.refused = error.detail
        troubles = set(_troubles(files, f"{who} keeps its previous {what}", time.time()))
        for trouble in sorted(troubles - logged):
            log.warning("%s", trouble)
        logged = troubles
        await asyncio.sleep(interval_s)


def _troubles(files: Renewable, keeps: str, now: float) -> Iterator[str]:
    if files.refused:
        yield f"{keeps}: {files.refused}"
    for path, fact in files.in_use().items():
        if ends := expiry(fact, now):
            yield f"{ends}; replace {path} and its key"


def expiry(fact: CredentialFact, now: float) -> str:
    """Return a warning if a credential has expired or expires soon, or "" otherwise."""
    if fact.expires_at is None or fact.expires_at - now > EXPIRY_WARNING_S:
        return ""
    verb = "expires" if fact.expires_at > now else "expired"
    return f"{TITLES[fact.use]} {verb} on {utc(fact.expires_at)}"


def utc(at: float) -> str:
    """Format a Unix timestamp in UTC, to the minute."""
    return f"{datetime.fromtimestamp(at, UTC):%Y-%m-%d %H:%M} UTC"
