"""The API with TLS: certificates that change, and clients that do it wrong."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from distroml.client import AsyncClient
from distroml.errors import InvalidRequest, Unavailable
from distroml.http.app import HttpServer
from distroml.http.server import tls
from distroml.http.server.limits import HttpSettings
from distroml.security.server_certificate import ServerCertificate
from tests.http.node import MemoryNode
from tests.security.issuing import Issued

HOST = "127.0.0.1"
LIMIT_S = 30.0
ROOT = Issued()
INTERMEDIATE = Issued(ROOT)
TRUST = ssl.create_default_context(cadata=ROOT.chain.decode())


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setattr(tls, "RELOAD_INTERVAL_S", 0.02)
    monkeypatch.setattr("distroml.client.transport.failover.UNREACHED_ROUNDS", 1)
    caplog.set_level("INFO", tls.__name__)


@pytest.fixture
def files(tmp_path: Path) -> tuple[Path, Path]:
    return Issued(INTERMEDIATE, HOST).write(tmp_path)


@asynccontextmanager
async def serving(files: tuple[Path, Path], **limits: Any) -> AsyncIterator[int]:
    server = HttpServer(MemoryNode(HttpSettings(certificate=ServerCertificate(*files), **limits)))
    try:
        yield (await server.start(HOST, 0))[1]
    finally:
        await server.stop()


async def serial_at(port: int) -> int:
    _, writer = await asyncio.open_connection(HOST, port, ssl=TRUST)
    serial = int(writer.get_extra_info("peercert")["serialNumber"], 16)
    writer.transport.abort()
    return serial


async def logged(caplog: pytest.LogCaptureFixture, words: str) -> None:
    for _ in range(round(LIMIT_S / 0.01)):
        if words in caplog.text:
            return
        await asyncio.sleep(0.01)
    pytest.fail(f"waited for {words!r} in the log")


async def test_a_repointed_link_is_followed_and_connections_stay(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """As Kubernetes replaces the files of a secret."""
    old, new = Issued(INTERMEDIATE, HOST), Issued(INTERMEDIATE, HOST, days=200)
    (tmp_path / "..data").symlink_to(old.write(tmp_path / "old")[0].parent)
    (tmp_path / "..next").symlink_to(new.write(tmp_path / "new")[0].parent)
    files = (tmp_path / "tls.crt", tmp_path / "tls.key")
    for file in files:
        file.symlink_to(f"..data/{file.name}")
    async with serving(files) as port:
        reader, writer = await asyncio.open_connection(HOST, port, ssl=TRUST)
        (tmp_path / "..next").replace(tmp_path / "..data")
        await logged(caplog, "has a new certificate")
        assert await serial_at(port) == new.certificate.serial_number
        writer.write(b"GET /metrics HTTP/1.0\r\n\r\n")
        metrics = await asyncio.wait_for(reader.read(), LIMIT_S)
        writer.close()
    expiry = metrics.partition(b"\ndistroml_http_certificate_expiry_timestamp_seconds ")[2].split()[
        0
    ]
    assert float(expiry) == new.certificate.not_valid_after_utc.timestamp()


@pytest.mark.parametrize(
    ("spoil", "said"),
    [
        (lambda chain, key: chain.write_bytes(Issued(ROOT, HOST).chain), "does not belong"),
        (lambda chain, key: chain.write_bytes(chain.read_bytes()[:-100]), "truncated"),
        (lambda chain, key: chain.write_bytes(b""), "no complete PEM"),
        (lambda chain, key: key.unlink(), "cannot be read"),
        (lambda chain, key: Issued(ROOT, HOST, days=-1).write(key.parent), "valid only from"),
        (lambda chain, key: Issued(ROOT, HOST).write(key.parent, b"word"), "passphrase"),
    ],
)
async def test_bad_files_keep_the_old_certificate_until_they_are_mended(
    files: tuple[Path, Path],
    caplog: pytest.LogCaptureFixture,
    spoil: Callable[..., object],
    said: str,
) -> None:
    async with serving(files) as port:
        before = await serial_at(port)
        spoil(*files)
        await logged(caplog, said)
        assert await serial_at(port) == before
        caplog.clear()
        Issued(INTERMEDIATE, HOST).write(files[0].parent)
        await logged(caplog, "has a new certificate")
        assert await serial_at(port) != before


async def test_plain_http_is_told_to_use_tls(files: tuple[Path, Path]) -> None:
    async with serving(files) as port, AsyncClient(f"{HOST}:{port}") as client:
        with pytest.raises(InvalidRequest, match="write https://"):
            await client.submit(b" " * 500_000)


@pytest.mark.parametrize(
    ("issued", "said"),
    [
        (Issued(None, HOST), "DISTROML_CA_FILE"),
        (Issued(ROOT, "::1"), "certs node --host"),
        (Issued(ROOT, HOST, days=-1), "has to renew it"),
    ],
)
async def test_a_client_says_what_to_do_about_a_certificate(
    tmp_path: Path, issued: Issued, said: str
) -> None:
    ca_file, _ = ROOT.write(tmp_path / "ca")
    async with (
        serving(issued.write(tmp_path)) as port,
        AsyncClient(f"https://{HOST}:{port}", ca_file=ca_file) as client,
    ):
        with pytest.raises(Unavailable, match=said):
            await client.jobs()


async def test_the_log_warns_before_the_end(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with serving(Issued(ROOT, HOST, days=3).write(tmp_path)):
        await logged(caplog, "certificate expires on")


@pytest.mark.parametrize("begun", [b"", b"\x16\x03\x01"])
async def test_a_handshake_that_stalls_is_ended(
    files: tuple[Path, Path], monkeypatch: pytest.MonkeyPatch, begun: bytes
) -> None:
    monkeypatch.setattr(tls, "HANDSHAKE_TIMEOUT_S", 0.1)
    async with serving(files) as port:
        reader, writer = await asyncio.open_connection(HOST, port)
        writer.write(begun)
        with suppress(ConnectionResetError):
            assert await asyncio.wait_for(reader.read(), LIMIT_S) == b""
        writer.close()


async def test_silent_connections_make_room_for_a_client(
    files: tuple[Path, Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tls, "HANDSHAKE_TIMEOUT_S", 3600)
    async with serving(files, connections_max=2 * tls.CONNECTIONS_PER_HANDSHAKE) as port:
        silent = [await asyncio.open_connection(HOST, port) for _ in range(6)]
        async with (
            aiohttp.ClientSession() as http,
            http.get(f"https://{HOST}:{port}/health", ssl=TRUST) as answer,
        ):
            assert answer.status == 200
        for reader, _ in silent[:5]:
            assert await asyncio.wait_for(reader.read(), LIMIT_S) == b""
    for _, writer in silent:
        writer.close()
