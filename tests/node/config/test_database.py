"""The settings that name a database."""

import asyncio

import asyncpg
import pytest

from distroml.errors import ConfigError
from distroml.node.config.checked import load
from distroml.node.config.database import dsn_of, key_file_of, password_of

URL = "postgresql://distroml@db.example:5432/runs"


def settings(directory, url, *flags):
    return load([f"--data-dir={directory}/data", f"--database-url={url}", *flags], {}).settings


@pytest.mark.parametrize(
    "url", [URL, "postgres://a:1,[::1]:2/runs?sslmode=require", "postgresql:///runs?host=/run/db"]
)
def test_usual_urls_are_taken(tmp_path, url):
    assert settings(tmp_path, url).database_url == url


async def test_the_driver_tries_each_host_of_a_list_with_an_ipv6_address(monkeypatch):
    tried = []

    async def refuse(protocol, host, port, **_):
        tried.append((host, port))
        raise ConnectionRefusedError

    monkeypatch.setattr(asyncio.get_running_loop(), "create_connection", refuse)
    with pytest.raises(ConnectionRefusedError):
        await asyncpg.connect(dsn_of("postgres://me@a:1,[::1]:2/runs?sslmode=disable"))
    assert tried == [("a", 1), ("::1", 2)]


@pytest.mark.parametrize(
    ("url", "said"),
    [
        ("postgresql://ci:hidden@db/runs", "--database-password-file"),
        ("postgresql://ci@team:hidden@db/runs", "--database-password-file"),
        ("postgresql://ci:hidden/#@db/runs", "--database-password-file"),
        (f"{URL}?password=hidden", "--database-password-file"),
        ("postgresql://ci:hidden/runs", "wrong host, port"),
        ("mysql://db/runs", "postgresql://USER"),
        ("postgresql://db", "a host and a database"),
        (f"{URL}?ssl=true", "unknown parameter 'ssl'"),
        (f"{URL}?sslmode=on", "verify-full"),
    ],
)
def test_a_wrong_url_is_refused_and_not_quoted(tmp_path, url, said):
    with pytest.raises(ConfigError, match=said) as refused:
        settings(tmp_path, url)
    assert "hidden" not in str(refused.value)


def test_the_file_of_the_password(tmp_path):
    file = tmp_path / "password"
    flag = f"--database-password-file={file}"
    file.touch(0o600)
    with pytest.raises(ConfigError, match="one line"):
        settings(tmp_path, URL, flag)
    file.write_bytes("\ufeffpass wörd \r\n".encode())
    assert password_of(settings(tmp_path, URL, flag)) == "pass wörd "
    with pytest.raises(ConfigError, match="database_url is missing"):
        settings(tmp_path, "", flag)
    file.chmod(0o644)
    with pytest.raises(ConfigError, match="chmod 600"):
        settings(tmp_path, URL, flag)


@pytest.mark.parametrize(("query", "file"), [("", ""), ("?sslkey=/etc/my%20key", "/etc/my key")])
def test_the_file_of_the_client_key(tmp_path, query, file):
    assert key_file_of(settings(tmp_path, URL + query)) == file
