"""One S3 server for all tests of this directory; each test has a prefix of its own."""

from __future__ import annotations

import secrets
from collections.abc import Iterator

import pytest

from distroml.runtime.storage.stores import retrying
from distroml.runtime.storage.stores.s3.store import S3Store
from distroml.spec.store_urls import StoreSettings, parse_store
from tests.runtime.storage.stores.object_server import (
    BUCKET,
    CREDENTIALS,
    HAVE_PART_BYTES,
    SMALL_PART_BYTES,
    FaultProxy,
    object_server,
)


@pytest.fixture(scope="session")
def s3_server() -> Iterator[str]:
    with object_server() as url:
        yield url


@pytest.fixture
def aws(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("AWS_PROFILE", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3", "AWS_REGION"):
        monkeypatch.delenv(name, raising=False)
    for name, value in CREDENTIALS.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(retrying, "FIRST_PAUSE_S", 0.01)
    monkeypatch.setattr(retrying, "MAX_PAUSE_S", 0.05)


@pytest.fixture
def small_parts(monkeypatch: pytest.MonkeyPatch) -> int:
    for module, name in HAVE_PART_BYTES:
        monkeypatch.setattr(module, name, SMALL_PART_BYTES)
    return SMALL_PART_BYTES


@pytest.fixture(scope="session")
def one_proxy(s3_server: str) -> Iterator[FaultProxy]:
    made = FaultProxy(s3_server)
    yield made
    made.close()


@pytest.fixture
def proxy(one_proxy: FaultProxy, aws: None) -> FaultProxy:
    """The same for all tests, since each other address costs a client of its own."""
    one_proxy.forget()
    return one_proxy


def s3_store(endpoint: str, prefix: str = "", bucket: str = BUCKET) -> S3Store:
    prefix = prefix or secrets.token_hex(8)
    url = parse_store(f"s3://{bucket}/{prefix}?endpoint={endpoint}", "store")
    return S3Store(url, StoreSettings())
