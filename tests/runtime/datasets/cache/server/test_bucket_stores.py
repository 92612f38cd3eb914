"""Buckets as stores of datasets: S3 behind a proxy that fails, the others as far as fsspec can stand in for them."""

import logging
import secrets
import socket
import threading
from types import SimpleNamespace

import fsspec
import pytest
from fsspec.implementations.memory import MemoryFileSystem
from msgspec.structs import replace

from distroml.errors import DataAway, DatasetChanged, InvalidDataset
from distroml.runtime.datasets.stores.direct import DirectSupply
from distroml.runtime.datasets.stores.fsspec_store import FsspecDataStore
from distroml.runtime.datasets.stores.opening import open_store, place_of
from distroml.runtime.datasets.stores.s3 import connections
from distroml.runtime.datasets.stores.s3 import signing as s3_signing
from distroml.runtime.datasets.stores.s3 import store as s3
from distroml.runtime.storage.stores.fsspec_bucket import connected
from distroml.runtime.storage.stores.s3 import bucket as s3_bucket
from distroml.runtime.storage.stores.s3.client import Place
from distroml.spec.store_urls import StoreSettings, StoreUrl
from tests.runtime.datasets.cache.server.hub_server import Request, part_of
from tests.runtime.datasets.cache.server.world import FILE, Data, fresh_url, is_range, ranges
from tests.runtime.storage.stores.object_server import (
    ACCESS_KEY,
    BUCKET,
    CREDENTIALS,
    SECRET_KEY,
    Fault,
)

ODD = "año=2024/a b+c%20~&.txt"


class HttpError(Exception):
    def __init__(self, code, message=""):
        super().__init__(message)
        self.code = code


class Google(MemoryFileSystem):
    """With what gcsfs has beyond fsspec."""

    cachable = False

    def url(self, path):
        return path

    def call(self, method, path, headers):
        asked = Request(method, path, {"range": headers["Range"]}, b"")
        status, told, data = part_of(self.cat_file(path), asked)
        if status >= 400:
            raise HttpError(status)
        return {name.lower(): value for name, value in told.items()}, data


@pytest.fixture(params=["s3", "gs", "az"])
def at(request, proxy):
    """Opens places below a fresh prefix."""
    prefix = secrets.token_hex(8)
    if request.param == "s3":
        return lambda path: open_store(f"s3://{BUCKET}/{prefix}/{path}?endpoint={proxy.url}")
    files = Google() if request.param == "gs" else fsspec.filesystem("memory")
    return lambda path: FsspecDataStore(
        StoreUrl(request.param, BUCKET, f"{prefix}/{path}"), lambda: files
    )


def sizes(store):
    return {file.name: file.size_bytes for file in store.list()}


@pytest.mark.integration
def test_files_are_listed_and_read_in_ranges(at):
    store = at("data")
    for name, data in {ODD: b"0123456789", "empty": b"", "data": b"d", "a/.git/x": b"x"}.items():
        store.write(name, data)
    at("data2").write("neighbour", b"n")

    assert sizes(store) == {ODD: 10, "empty": 0, "data": 1}
    assert store.read(ODD, 2, 3) == (b"234", 10)
    assert store.read(ODD, 8, 100) == (b"89", 10)
    assert store.read(ODD, 10, 1) == store.read(ODD, 0, 0) == (b"", 10)
    assert store.read("empty", 0, 5) == (b"", 0)
    assert store.read("data", 0, 5) == (b"d", 1)
    with pytest.raises(DatasetChanged, match="has no file 'gone'"):
        store.read("gone", 0, 1)


@pytest.mark.integration
def test_a_url_may_name_one_file(at):
    at("data").write("train.csv", b"a,b")
    at("data").write("train.csv.old", b"other")
    assert sizes(at("data/train.csv")) == {"train.csv": 3}
    assert at("data/train.csv").read("train.csv", 0, 9) == (b"a,b", 3)
    assert not list(at("data/train").list())


@pytest.mark.parametrize("path", ["", "/a"], ids=["folder", "one file"])
def test_the_stamp_of_an_object_changes_with_its_contents(proxy, path):
    url = f"s3://{BUCKET}/{secrets.token_hex(8)}{{}}?endpoint={proxy.url}"
    stamps = []
    for data in (b"one", b"one", b"two"):
        open_store(url.format("")).write("a", data)
        proxy.forget()
        stamps += [file.stamp for file in open_store(url.format(path)).list()]
        assert len(proxy.seen) == 1 + bool(path)
    assert stamps[0] == stamps[1] != stamps[2]


@pytest.mark.parametrize(
    ("told", "stamp"),
    [({"generation": "17", "etag": "CJ"}, "17"), ({"etag": '"0x8D"'}, "0x8D"), ({}, "")],
    ids=["gcsfs", "adlfs", "neither"],
)
def test_the_stamp_is_what_the_listing_of_fsspec_tells(monkeypatch, told, stamp):
    files = fsspec.filesystem("memory", skip_instance_cache=True)
    found = {f"{BUCKET}/x/a": {"type": "file", "size": 3, **told}}
    monkeypatch.setattr(files, "find", lambda path, detail: found)
    store = FsspecDataStore(StoreUrl("gs", BUCKET, "x"), lambda: files)
    assert list(store.list()) == [("a", 3, stamp)]


@pytest.mark.parametrize(
    ("error", "kind"), [(OSError("Forbidden: no"), InvalidDataset), (TimeoutError(), DataAway)]
)
def test_errors_of_fsspec_are_told_apart(error, kind):
    def connect():
        raise error

    with pytest.raises(kind, match="Cannot list gs://bucket/x"):
        list(FsspecDataStore(StoreUrl("gs", BUCKET, "x"), connect).list())


def test_one_file_is_found_where_a_listing_of_it_has_no_details(monkeypatch):
    """As with adlfs."""
    files, key = fsspec.filesystem("memory", skip_instance_cache=True), secrets.token_hex(8)
    files.pipe_file(f"{BUCKET}/{key}", b"a,b")
    monkeypatch.setattr(files, "find", lambda path, detail: [path])
    assert sizes(FsspecDataStore(StoreUrl("az", BUCKET, key), lambda: files)) == {key: 3}


def test_a_bucket_that_is_not_found_is_not_waited_for(monkeypatch):
    """gcsfs raises where others list nothing."""

    def find(path, detail):
        raise FileNotFoundError(path)

    files = fsspec.filesystem("memory", skip_instance_cache=True)
    monkeypatch.setattr(files, "find", find)
    with pytest.raises(InvalidDataset, match="there is no 'misspelt'"):
        list(FsspecDataStore(StoreUrl("gs", "misspelt", "x"), lambda: files).list())


def test_the_requests_to_azure_do_not_fill_the_log(monkeypatch, caplog):
    monkeypatch.setattr(fsspec, "filesystem", lambda *_, **__: None)
    caplog.set_level(logging.NOTSET, "azure")
    caplog.set_level(logging.INFO)
    connected(StoreUrl("az", BUCKET))
    policy = logging.getLogger("azure.core.pipeline.policies.http_logging_policy")
    policy.info("Request URL")
    policy.warning("Trouble")
    assert caplog.messages == ["Trouble"]


def test_a_listing_goes_through_all_pages(proxy, monkeypatch):
    monkeypatch.setattr(s3_bucket, "PAGE_KEYS", 2)
    store = open_store(fresh_url(proxy))
    for number in range(5):
        store.write(f"{number}.txt", b"x")
    proxy.faults.append(Fault(lambda asked: asked.named("continuation"), answer=(503, "SlowDown")))
    assert sorted(sizes(store)) == [f"{number}.txt" for number in range(5)]


def test_a_range_is_one_request_and_nothing_is_written(proxy):
    data = Data(fresh_url(proxy))
    proxy.forget()
    assert DirectSupply(open_store(data.version.url)).fetch(data.spans[3]) == data.chunks[3]
    [asked] = proxy.seen
    assert (asked.method, asked.headers["range"]) == ("GET", "bytes=3000-3999")


def test_a_range_has_the_signature_that_the_client_would_give_it(proxy, monkeypatch):
    """moto checks no signature."""
    from botocore import auth

    store = open_store(fresh_url(proxy))
    store.write(ODD, b"0123")
    now = auth.get_current_datetime()
    monkeypatch.setattr(auth, "get_current_datetime", lambda: now)
    # Either way is valid for a request without a body.
    monkeypatch.setattr(auth.S3SigV4Auth, "_should_sha256_sign_payload", lambda *_: True)
    proxy.faults.append(Fault(is_range, answer=(400, "AuthorizationHeaderMalformed")))
    assert store.read(ODD, 1, 2).data == b"12"
    plain, by_client = filter(is_range, proxy.seen)
    assert "user-agent" not in plain.headers
    assert plain.target == by_client.target
    assert plain.headers["authorization"] == by_client.headers["authorization"]


@pytest.mark.integration
def test_a_credentials_file_wins_over_the_environment(proxy, tmp_path):
    data = Data(fresh_url(proxy))
    (path := tmp_path / "keys").write_text(
        "[default]\naws_access_key_id = AKIAFROMFILE\naws_secret_access_key = s\n"
    )
    path.chmod(0o600)
    proxy.forget()
    open_store(data.version.url, StoreSettings(s3_credentials_file=str(path))).read(FILE, 0, 1)
    [asked] = proxy.seen
    assert "Credential=AKIAFROMFILE/" in asked.headers["authorization"]


@pytest.mark.parametrize(
    "harm",
    [
        {"answer": (503, "SlowDown")},
        {"answer": (403, "ExpiredToken")},
        {"reset": "answer"},
        {"cut": 10},
        {"change": lambda body: bytes(len(body))},
    ],
)
def test_a_failure_costs_one_more_request(proxy, harm):
    data = Data(fresh_url(proxy))
    proxy.faults.append(Fault(is_range, **harm))
    assert DirectSupply(data.store).fetch(data.spans[1]) == data.chunks[1]
    assert ranges(proxy) == 2


@pytest.mark.parametrize("what", ["range", "listing"])
def test_a_stalled_request_is_repeated_while_it_still_hangs(proxy, monkeypatch, what):
    data, released, ended = Data(fresh_url(proxy)), threading.Event(), []
    monkeypatch.setattr(s3, "FIRST_SILENCE_S", 0.2)
    monkeypatch.setattr(proxy, "delay", lambda limit_s: ended.append(released.wait(limit_s)))
    proxy.faults.append(fault := Fault(lambda asked: True, delay_s=15))
    assert data.store.read(FILE, 0, 9) if what == "range" else list(data.store.list())
    assert (fault.times, ended) == (0, [])
    released.set()


@pytest.mark.integration
@pytest.mark.parametrize(
    ("answer", "kind", "said"),
    [
        ((500, "InternalError"), DataAway, "HTTP 500.*Tried 4 times"),
        ((400, "ExpiredToken"), DataAway, "have expired"),
        ((403, "AccessDenied"), InvalidDataset, "need s3:ListBucket and s3:GetObject"),
        ((404, "NoSuchBucket"), InvalidDataset, "the bucket does not exist"),
    ],
)
def test_what_lasts_is_said_in_the_words_of_datasets(proxy, answer, kind, said):
    proxy.faults.append(Fault(is_range, times=99, answer=answer))
    with pytest.raises(kind, match=said) as raised:
        open_store(fresh_url(proxy)).read(FILE, 0, 1)
    assert raised.type is kind
    assert FILE in raised.value.detail
    assert not any(word in raised.value.detail for word in ("checkpoint", SECRET_KEY, "Delete"))


def test_keys_that_have_worked_may_come_back(proxy):
    data = Data(fresh_url(proxy))
    data.store.read(FILE, 0, 1)
    proxy.faults.append(Fault(is_range, times=99, answer=(403, "InvalidAccessKeyId")))
    for store, kind in ((data.store, DataAway), (open_store(data.version.url), InvalidDataset)):
        with pytest.raises(kind, match="the access key is not known"):
            store.read(FILE, 0, 1)


def test_a_server_that_is_down_is_away(aws):
    with socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))
        url = f"s3://{BUCKET}/x?endpoint=http://127.0.0.1:{deaf.getsockname()[1]}"
        with pytest.raises(DataAway, match="it is unreachable"):
            open_store(url).read(FILE, 0, 1)


def test_a_connection_is_used_again_and_replaced_once_it_is_closed(proxy):
    data = Data(fresh_url(proxy))
    data.store.read(FILE, 0, 1)
    kept = connections._idle["http", proxy.url.removeprefix("http://")][-1]
    first = kept.sock
    data.store.read(FILE, 0, 1)
    assert kept.sock is first
    first.shutdown(socket.SHUT_RDWR)
    assert data.store.read(FILE, 0, 1000).data == data.chunks[0]


@pytest.mark.parametrize(("data", "how"), [(b"x" * 8000, "bytes differ"), (b"x", "has 1 bytes")])
def test_a_replaced_file_is_refused_by_name(proxy, data, how):
    registered = Data(fresh_url(proxy))
    registered.store.write(FILE, data)
    with pytest.raises(DatasetChanged, match=f"'{FILE}' .* was replaced .*{how}"):
        DirectSupply(registered.store).fetch(registered.spans[1])


def test_the_short_way_is_taken_only_where_variables_say_all():
    place = Place(endpoint="", region="eu-west-1", path_style="", profile="", credentials_file="")

    def found(place, has_config=False, **more):
        return s3_signing.of_environment(place, CREDENTIALS | more, has_config=has_config)

    signing = found(place)
    assert signing.keys.access_key == ACCESS_KEY
    assert SECRET_KEY not in repr(signing)
    assert [s3_signing.url_of(signing.endpoint, place, one, "k") for one in ("abc", "a.c")] == [
        "https://abc.s3.eu-west-1.amazonaws.com/k",
        "https://s3.eu-west-1.amazonaws.com/a.c/k",
    ]
    assert found(place, has_config=True) is None
    assert found(place, AWS_USE_FIPS_ENDPOINT="true") is None
    assert found(place, AWS_SECRET_ACCESS_KEY="") is None
    assert found(replace(place, region="cn-north-1")) is None
    assert found(replace(place, profile="other")) is None


def test_a_range_of_google_s_store_needs_no_question_for_the_size(monkeypatch):
    files, prefix = Google(), secrets.token_hex(8)
    store = FsspecDataStore(StoreUrl("gs", BUCKET, prefix), lambda: files)
    monkeypatch.setattr(files, "info", None)
    for data in (b"0123", b"012345"):
        store.write("a", data)
        assert store.read("a", 1, 2) == (b"12", len(data))


@pytest.mark.integration
def test_a_public_bucket_is_read_without_looking_for_credentials(proxy, tmp_path):
    url = fresh_url(proxy)
    open_store(url).write("a", b"0123")
    key = f"{place_of(url).prefix}/a"
    bucket = s3_bucket.S3Bucket(place_of(url), StoreSettings())
    bucket.run(bucket.do("put_object_acl", Key=key, ACL="public-read"))
    proxy.forget()
    settings = StoreSettings(s3_profile="none", s3_credentials_file=str(tmp_path / "none"))
    store = open_store(f"{url}&anonymous=true", settings)
    assert sizes(store) == {"a": 4}
    assert store.read("a", 1, 2).data == b"12"
    assert [asked.headers.get("authorization") for asked in proxy.seen] == [None, None]


def test_a_requester_who_pays_says_so_in_each_request(proxy):
    store = open_store(f"{fresh_url(proxy)}&requester_pays=true")
    store.write("a", b"0123")
    proxy.faults.append(Fault(is_range, answer=(400, "AuthorizationHeaderMalformed")))
    assert (sizes(store), store.read("a", 1, 2).data) == ({"a": 4}, b"12")
    assert [asked.headers["x-amz-request-payer"] for asked in proxy.seen] == ["requester"] * 4
    assert all("x-amz-request-payer" in asked.headers["authorization"] for asked in proxy.seen)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("option", "said"),
    [
        ("", "anonymous=true to the URL; if its readers pay, requester_pays=true"),
        ("&anonymous=true", "access is denied. With anonymous=true everybody"),
        ("&requester_pays=true", "even if you pay"),
    ],
)
def test_a_denial_by_s3_names_the_options_that_may_help(proxy, option, said):
    proxy.faults.append(Fault(lambda asked: True, times=99, answer=(403, "AccessDenied")))
    with pytest.raises(InvalidDataset, match=said):
        sizes(open_store(fresh_url(proxy) + option))
    assert len(proxy.seen) == 1


@pytest.mark.integration
def test_without_credentials_nothing_is_sent_unsigned_unasked(proxy, monkeypatch, tmp_path):
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"):
        monkeypatch.delenv(name)
    for name in ("RELATIVE_URI", "FULL_URI"):
        monkeypatch.delenv(f"AWS_CONTAINER_CREDENTIALS_{name}", raising=False)
    monkeypatch.delenv("AWS_WEB_IDENTITY_TOKEN_FILE", raising=False)
    for name in ("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE", "BOTO_CONFIG"):
        monkeypatch.setenv(name, str(tmp_path / "none"))
    with pytest.raises(InvalidDataset, match=r"no usable credentials.*anonymous=true"):
        # Another region is another client, which has found no keys yet.
        sizes(open_store(f"{fresh_url(proxy)}&region=without-keys"))
    assert not proxy.seen


@pytest.mark.parametrize(
    ("url", "options"),
    [
        ("gs://bucket?anonymous=true", {"token": "anon"}),
        ("gs://bucket?requester_pays=my-project", {"requester_pays": "my-project"}),
        (
            "az://bucket?anonymous=true&account=open",
            {"anon": True, "connection_string": "BlobEndpoint=https://open.blob.core.windows.net"},
        ),
    ],
)
def test_gcsfs_and_adlfs_are_told_how_a_bucket_is_read(monkeypatch, url, options):
    monkeypatch.setattr(fsspec, "filesystem", lambda _, **given: given)
    assert connected(place_of(url)).items() >= options.items()


@pytest.mark.parametrize(
    ("query", "method", "error", "said"),
    [
        ("", "cloud", ValueError("Bucket is requester pays."), "requester_pays=PROJECT"),
        ("", "anon", HttpError(401), "No credentials were found"),
        ("?anonymous=true", "anon", HttpError(401), "Leave that out"),
        ("?requester_pays=my-project", "cloud", OSError("Forbidden"), "services.use in the"),
    ],
)
def test_a_denial_by_google_names_what_may_help(caplog, query, method, error, said):
    def refuse(*_, **__):
        raise error

    files = SimpleNamespace(find=refuse, credentials=SimpleNamespace(method=method))
    with pytest.raises(InvalidDataset, match=said):
        sizes(FsspecDataStore(place_of(f"gs://bucket/x{query}"), lambda: files))
    assert ("is read anonymously" in caplog.text) == ((query, method) == ("", "anon"))
