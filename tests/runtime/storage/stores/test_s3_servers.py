"""The S3 store before servers that differ from AWS in what their makers document, and AWS where it is slow."""

from __future__ import annotations

import logging
import os
import re
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from distroml.errors import StoreError
from distroml.model.reports import ShardFact
from distroml.runtime.checkpoint.format.shard_check import damage
from distroml.runtime.checkpoint.kept.folder import StateFolder
from distroml.runtime.storage.stores import retrying
from distroml.runtime.storage.stores.interface import PROBE
from distroml.runtime.storage.stores.s3 import client as s3_client
from distroml.runtime.storage.stores.s3.store import S3Store
from distroml.spec.store_urls import StoreSettings, parse_store
from tests.runtime.checkpoint.shards import CURSOR, JOB, RUN, tensor, writer
from tests.runtime.storage.stores.conftest import s3_store
from tests.runtime.storage.stores.object_server import BUCKET, Asked, Fault, FaultProxy

pytestmark = pytest.mark.integration

ALWAYS = 10**6
DIRECTORY = f"{JOB}/{RUN}/checkpoints/ckpt_step_00000100"
OWN_NAME = re.compile(r"worker_0\.g\d{12}\.safetensors")


def completes(asked: Asked) -> bool:
    return asked.method == "POST" and asked.named("uploadId=")


def completes_a_shard(asked: Asked) -> bool:
    return completes(asked) and asked.named("worker_0")


def begins_a_shard(asked: Asked) -> bool:
    return asked.method == "POST" and asked.named("worker_0") and asked.named("?uploads")


def save(store: S3Store, value: float, size_bytes: int) -> ShardFact:
    """A shard of one tensor; fails if it was abandoned."""
    made, durable, abandoned = writer(store)
    made.write(100, CURSOR, [tensor("model.large", [value] * (size_bytes // 4))], {})
    made.wait()
    assert not abandoned
    return durable[0]


def is_whole(store: S3Store, fact: ShardFact) -> bool:
    return damage(store, f"{DIRECTORY}/{fact.file}", fact.sha256) == ""


# --- If-None-Match -------------------------------------------------------------------------------------------------


def _ignored(asked: Asked) -> bool:
    """What Ceph did before 2025, and NetApp StorageGRID does: it is heeded for single uploads only."""
    if completes(asked):
        asked.headers.pop("if-none-match", None)
    return False


def test_two_writers_of_a_large_shard_never_overwrite_each_other(
    proxy: FaultProxy, small_parts: int
) -> None:
    proxy.faults.append(Fault(_ignored))
    stores = [s3_store(proxy.url, "both"), s3_store(proxy.url, "both")]
    assert [store.guards_names(small_parts + 1) for store in stores] == [False, False]
    both = threading.Barrier(2)  # each has seen that the name is free before one has it
    proxy.faults.append(Fault(lambda a: completes(a) and both.wait(60) < 0, ALWAYS))
    with ThreadPoolExecutor(2) as threads:
        facts = list(threads.map(save, stores, [1.0, 2.0], [small_parts + 1000] * 2))
    assert facts[0].file != facts[1].file
    assert all(OWN_NAME.fullmatch(fact.file) for fact in facts)
    assert all(is_whole(stores[0], fact) for fact in facts)


def test_small_shard_keeps_its_name_if_the_server_ignores_conditions(
    proxy: FaultProxy, small_parts: int
) -> None:
    proxy.faults.append(Fault(_ignored))
    assert save(s3_store(proxy.url), 1.0, 1000).file == "worker_0.safetensors"


def test_a_server_may_refuse_the_condition_for_uploads_in_parts(
    proxy: FaultProxy, small_parts: int
) -> None:
    conditional = Fault(
        lambda a: completes(a) and "if-none-match" in a.headers,
        ALWAYS,
        answer=(501, "NotImplemented"),
    )
    proxy.faults.append(conditional)
    store = s3_store(proxy.url)
    fact = save(store, 1.0, small_parts + 1000)
    assert OWN_NAME.fullmatch(fact.file)
    assert is_whole(store, fact)


def test_what_is_put_at_once_is_guarded_everywhere(proxy: FaultProxy, small_parts: int) -> None:
    """Such as a manifest, which needs the name that others expect."""
    proxy.faults.append(Fault(_ignored))
    store, content = s3_store(proxy.url), bytes(small_parts + 1000)
    assert store.put_if_absent("x", [content]).created
    assert not store.put_if_absent("x", [content, b"more"]).created
    assert store.read("x") == content


# --- the end of an upload in parts ---------------------------------------------------------------------------------


@pytest.fixture
def store(proxy: FaultProxy, small_parts: int) -> S3Store:
    made = s3_store(proxy.url)
    assert made.guards_names(small_parts + 1)
    proxy.seen.clear()
    return made


def stage(
    store: S3Store, content: bytes, before_the_end: Callable[[], None] = lambda: None
) -> bool:
    with store.stage("d/worker_0", len(content)) as staged:
        staged.write(0, content)
        staged.sync()
        before_the_end()
        return staged.publish()


def test_a_server_may_take_minutes_to_join_the_parts(
    store: S3Store, proxy: FaultProxy, small_parts: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """AWS answers 200 at once and sends white space until it knows better."""
    proxy.faults.append(Fault(completes, ALWAYS, spaces=3))
    content = os.urandom(small_parts + 1000)
    assert stage(store, content, lambda: monkeypatch.setattr(retrying, "ATTEMPT_S", 0.0))
    monkeypatch.undo()
    assert len([one for one in proxy.seen if completes(one)]) == 1
    assert store.size("d/worker_0") == len(content)


def test_what_is_said_after_the_white_space_counts(proxy: FaultProxy, small_parts: int) -> None:
    proxy.faults.append(Fault(completes, ALWAYS, spaces=3))
    store, content = s3_store(proxy.url), os.urandom(small_parts + 1000)
    assert store.guards_names(len(content))
    assert stage(store, content)
    assert not stage(store, content)
    assert len([one for one in proxy.seen if completes_a_shard(one)]) == 2


def test_a_server_may_be_silent_while_it_joins_the_parts(
    proxy: FaultProxy, small_parts: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(s3_client, "READ_TIMEOUT_S", 1.0)
    url = parse_store(f"s3://{BUCKET}/silent?endpoint={proxy.url}&region=eu-west-3", "store")
    store = S3Store(url, StoreSettings())
    assert store.guards_names(small_parts + 1)
    proxy.faults.append(Fault(completes_a_shard, 1, delay_s=1.5))
    assert stage(store, os.urandom(small_parts + 1000))
    assert len([one for one in proxy.seen if completes_a_shard(one)]) == 1


@pytest.mark.parametrize("then", [(404, "NoSuchUpload"), (412, "PreconditionFailed")])
def test_an_object_whose_answer_was_lost_is_known_again(
    store: S3Store, proxy: FaultProxy, small_parts: int, then: tuple[int, str]
) -> None:
    proxy.faults += [Fault(completes, 1, reset="answer"), Fault(completes, 1, answer=then)]
    assert stage(store, os.urandom(small_parts + 1000))


def test_after_a_conflict_the_parts_are_sent_anew(
    store: S3Store, proxy: FaultProxy, small_parts: int
) -> None:
    proxy.faults.append(Fault(completes, 1, answer=(409, "ConditionalRequestConflict")))
    fact = save(store, 1.0, small_parts + 1000)
    assert is_whole(store, fact)
    assert len([one for one in proxy.seen if begins_a_shard(one)]) == 2
    assert len([one for one in proxy.seen if completes_a_shard(one)]) == 2


def test_a_states_file_is_uploaded_anew_after_a_conflict_by_a_host_that_never_probes(
    store: S3Store, proxy: FaultProxy, small_parts: int
) -> None:
    folder, data = StateFolder("unused"), os.urandom(small_parts + 1000)
    findings, folder.store = store.findings(), (other := s3_store(proxy.url))
    other.adopt(findings)
    proxy.forget()
    proxy.faults.append(Fault(completes, 1, answer=(409, "ConditionalRequestConflict")))
    folder.create({"pack": [data]}, lambda: None)
    assert other.read("pack") == data
    assert not any(asked.named(PROBE) for asked in proxy.seen)


# --- deleting ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "answer", [(400, "MissingContentMD5"), (400, "InvalidRequest"), (501, "NotImplemented")]
)
def test_files_go_where_a_server_takes_no_list_of_today(
    proxy: FaultProxy, answer: tuple[int, str]
) -> None:
    def lists(asked: Asked) -> bool:
        return (
            asked.method == "POST" and asked.named("?delete") and "content-md5" not in asked.headers
        )

    store = s3_store(proxy.url)
    for name in ("d/a", "d/b", "e"):
        store.put_if_absent(name, [b"x"])
    refused = Fault(lists, ALWAYS, answer=answer)
    proxy.faults.append(refused)
    store.delete("d")
    assert store.list("") == ["e"]
    store.delete("e")
    store.delete("not-there")
    assert store.list("") == []
    assert refused.times == ALWAYS - 1, "it is asked again what it refused"


def test_a_file_that_stays_is_told(proxy: FaultProxy) -> None:
    store = s3_store(proxy.url)
    store.put_if_absent("d/a", [b"x"])
    error = b"<DeleteResult><Error><Key>d/a</Key><Code>AccessDenied</Code></Error></DeleteResult>"
    proxy.faults.append(Fault(lambda a: a.named("?delete"), 1, change=lambda _: error))
    with pytest.raises(StoreError, match="did not delete 'd/a': AccessDenied"):
        store.delete("d")


def test_a_bucket_that_keeps_versions_is_told_once(
    proxy: FaultProxy, caplog: pytest.LogCaptureFixture
) -> None:
    store = s3_store(proxy.url)
    marker = b"<DeleteResult><Deleted><Key>a</Key><DeleteMarker>true</DeleteMarker></Deleted></DeleteResult>"
    proxy.faults.append(Fault(lambda a: a.named("?delete"), 2, change=lambda _: marker))
    with caplog.at_level(logging.WARNING):
        store.delete("a")
        store.delete("b")
    assert caplog.text.count("lifecycle rule that removes noncurrent versions") == 1


# --- as whom, and where --------------------------------------------------------------------------------------------


def signed(proxy: FaultProxy) -> tuple[str, str]:
    """Access key and region of the last request."""
    found = re.search(r"Credential=(\w+)/\d+/([\w-]+)/", proxy.seen[-1].headers["authorization"])
    assert found
    return found[1], found[2]


def ask(proxy: FaultProxy, settings: StoreSettings) -> tuple[str, str]:
    url = parse_store(f"s3://{BUCKET}?endpoint={proxy.url}", "store")
    S3Store(url, settings).list("")
    return signed(proxy)


def test_a_named_file_decides_as_whom(
    proxy: FaultProxy, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Before keys, roles and profiles of the environment."""
    file = tmp_path / "credentials"
    file.write_text(
        "[default]\naws_access_key_id = AKIAOFTHEFILE\naws_secret_access_key = x\n"
        "[other]\naws_access_key_id = AKIAOFTHEOTHER\naws_secret_access_key = x\n"
        "[region-only]\nregion = eu-west-1\n"
    )
    file.chmod(0o600)
    config = tmp_path / "config"
    config.write_text(
        "[default]\nrole_arn = arn:aws:iam::1:role/r\nsource_profile = default\nregion = eu-south-1\n"
        "[profile region-only]\naws_access_key_id = AKIAOFTHECONFIG\naws_secret_access_key = x\n"
    )
    monkeypatch.setenv("AWS_CONFIG_FILE", str(config))
    monkeypatch.setenv("AWS_ROLE_ARN", "arn:aws:iam::1:role/r")
    monkeypatch.setenv("AWS_WEB_IDENTITY_TOKEN_FILE", str(tmp_path / "none"))
    named = StoreSettings(s3_credentials_file=str(file))
    assert ask(proxy, named) == ("AKIAOFTHEFILE", "eu-south-1")
    other = StoreSettings(s3_credentials_file=str(file), s3_profile="other")
    assert ask(proxy, other)[0] == "AKIAOFTHEOTHER"
    empty = StoreSettings(s3_credentials_file=str(file), s3_profile="region-only")
    with pytest.raises(StoreError, match="no usable credentials"):
        ask(proxy, empty)
    missing = StoreSettings(s3_credentials_file=str(file), s3_profile="nobody")
    with pytest.raises(StoreError, match=r"has no section \[nobody\]"):
        ask(proxy, missing)
