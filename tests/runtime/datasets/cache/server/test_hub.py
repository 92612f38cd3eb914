"""Repositories of Hugging Face as stores of datasets, against a local hub that its own libraries accept."""

import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

import distroml
from distroml.errors import DataAway, DatasetChanged, InvalidDataset
from distroml.runtime.datasets.stores.hub import client as hub_client
from distroml.runtime.datasets.stores.hub import responses
from distroml.runtime.datasets.stores.opening import at_commit, open_store
from tests.runtime.datasets.cache.server.hub_server import (
    REFRESH_TOKEN,
    REPOSITORY,
    TOKEN,
    URL,
    Reply,
    Server,
    part_of,
)

DIGITS = b"0123456789"
LIMITED = Reply(429, {"RateLimit": '"resolvers";r=0;t=120'})


def sizes(url):
    return {file.name: file.size_bytes for file in open_store(url).list()}


@pytest.mark.parametrize("suffix", [".txt", ".bin"], ids=["in git", "large"])
def test_files_are_listed_and_read_in_ranges(hub, suffix):
    odd, empty = f"año=2024/a b+c%20~&#?{suffix}", f"empty{suffix}"
    hub.commit({f"a b/{odd}": DIGITS, f"a b/{empty}": b"", "a b/.git/x": b"x", "a b2/y": b"y"})
    store = open_store(f"{URL}/a%20b")
    assert sizes(store.url) == {odd: 10, empty: 0}
    assert store.read(odd, 2, 3) == (b"234", 10)
    assert store.read(odd, 8, 100) == (b"89", 10)
    assert store.read(odd, 10, 1) == store.read(odd, 0, 0) == (b"", 10)
    assert store.read(empty, 0, 5) == (b"", 0)
    with pytest.raises(DatasetChanged, match="has no file 'gone'"):
        store.read("gone", 0, 1)
    with pytest.raises(InvalidDataset, match="is read-only"):
        store.write("new", b"")


def test_a_url_may_name_one_file(hub):
    hub.commit({"data/train.csv": b"a,b", "data/train.csv.old": b"other"})
    assert sizes(f"{URL}/data/train.csv") == {"train.csv": 3}
    assert open_store(f"{URL}/data/train.csv").read("train.csv", 0, 9) == (b"a,b", 3)
    assert sizes(f"{URL}/data/train") == {}


@pytest.mark.parametrize(
    ("ref", "written"),
    [("main", ""), ("refs/convert/parquet", "@refs/convert/parquet"), ("a/b", "@a%2Fb")],
)
def test_a_commit_keeps_its_bytes_when_the_branch_moves(hub, ref, written):
    commit = hub.commit({"d/a.bin": b"old", "d/b.bin": b"same"}, ref=ref)
    first = at_commit(f"{URL}{written}/d")
    assert first == at_commit(first) == f"{URL}@{commit}/d"
    hub.commit({"d/a.bin": b"new", "d/b.bin": b"same"}, ref=ref)
    old, new = open_store(first), open_store(at_commit(f"{URL}{written}/d"))
    assert [one.read("a.bin", 0, 3).data for one in (old, new)] == [b"old", b"new"]
    assert [a.stamp == b.stamp for a, b in zip(old.list(), new.list(), strict=True)] == [
        False,
        True,
    ]


def test_a_range_is_one_request_and_only_the_hub_gets_the_token(hub, monkeypatch):
    monkeypatch.setenv("HF_TOKEN", f"{TOKEN}\r\n")
    hub.commit({"a.bin": DIGITS})
    store = open_store(URL)
    with ThreadPoolExecutor(8) as threads:
        read = threads.map(lambda at: store.read("a.bin", at, 1).data, range(10))
    assert b"".join(read) == DIGITS
    assert [one.headers["authorization"] for one in hub.api.seen] == [f"Bearer {TOKEN}"]
    assert [one.headers.get("authorization") for one in hub.cdn.seen] == [None] * 10


def test_an_address_that_has_expired_is_replaced(hub):
    hub.commit({"a.bin": DIGITS})
    store = open_store(URL)
    store.read("a.bin", 0, 1)
    hub.signature = "later"
    assert store.read("a.bin", 1, 1).data == b"1"
    hub.cdn.faults += [Reply(403)] * 2
    with pytest.raises(
        InvalidDataset, match=f"redirects to {hub.cdn.url}, which refused"
    ) as raised:
        store.read("a.bin", 1, 1)
    assert "later" not in raised.value.detail


def test_a_repository_that_was_renamed_is_followed(hub, monkeypatch):
    monkeypatch.setenv("HF_TOKEN", TOKEN)
    hub.commit({"a.bin": DIGITS}, "other/name")
    hub.repositories["other/name"].is_private = True
    hub.renamed[REPOSITORY] = "other/name"
    assert open_store(at_commit(f"{URL}/a.bin")).read("a.bin", 1, 2).data == b"12"
    assert not any("authorization" in one.headers for one in hub.cdn.seen)


def test_a_listing_goes_on_at_its_page_after_a_failure_and_a_rate_limit(hub, monkeypatch):
    monkeypatch.setattr(responses, "WINDOW_S", 0.05)
    hub.commit({f"{number}.txt": b"x" for number in range(5)})
    hub.page_entries = 2
    hub.api.faults += [None, Reply(502), None, LIMITED]
    assert list(sizes(URL)) == [f"{number}.txt" for number in range(5)]
    assert len(hub.api.seen) == 5


def test_the_next_page_is_asked_of_the_mirror_whatever_its_link_says(hub):
    hub.commit({"a.txt": b"x", "b.txt": b"y"})
    link = f'<{hub.cdn.url}/api/datasets/{REPOSITORY}/tree/main?cursor=1>; rel="next"'
    hub.api.faults.append(Reply(200, {"Link": link}, b"[]"))
    assert (sizes(URL), hub.cdn.seen) == ({"b.txt": 1}, [])


@pytest.mark.parametrize("limited", [LIMITED, Reply(429, {"Retry-After": "120"})])
def test_nothing_is_asked_of_the_hub_while_its_rate_limit_lasts(hub, limited):
    hub.commit({"a.bin": DIGITS, "b.bin": DIGITS})
    store = open_store(URL)
    store.read("a.bin", 0, 1)
    hub.api.faults.append(limited)
    for one in (store, open_store(URL)):
        with pytest.raises(DataAway, match=r"HTTP 429\), for \d+ s more. With HF_TOKEN"):
            one.read("b.bin", 0, 1)
    assert len(hub.api.seen) == 2
    assert store.read("a.bin", 1, 1).data == b"1"
    hub_client._held_until_s.clear()
    assert store.read("b.bin", 1, 1).data == b"1"


@pytest.mark.parametrize(
    "harm",
    [Reply(503), Reply(206, {"Content-Range": "bytes 2-4/10", "Content-Length": "3"}, b"2")],
    ids=["fails", "cut short"],
)
def test_a_failure_costs_one_more_request_and_many_are_told(hub, harm):
    hub.commit({"a.bin": DIGITS})
    hub.cdn.faults.append(harm)
    assert open_store(URL).read("a.bin", 2, 3).data == b"234"
    assert len(hub.cdn.seen) == 2
    hub.cdn.faults += [harm] * hub_client.ATTEMPTS
    with pytest.raises(DataAway, match="Tried 3 times"):
        open_store(URL).read("a.bin", 2, 3)


def test_a_server_that_ignores_ranges_gives_the_right_bytes_or_is_refused(hub, monkeypatch):
    hub.commit({"a.bin": DIGITS})
    hub.cdn.faults += [Reply(200, {}, DIGITS)] * 2
    assert open_store(URL).read("a.bin", 2, 3) == (b"234", 10)
    monkeypatch.setattr(hub_client, "MAX_BODY_BYTES", 5)
    with pytest.raises(InvalidDataset, match="has to serve ranges"):
        open_store(URL).read("a.bin", 2, 3)
    hub.cdn.faults.append(Reply(206, {"Content-Range": "bytes 0-2/10"}, b"012"))
    with pytest.raises(DataAway, match="a different range"):
        open_store(URL).read("a.bin", 2, 3)


@pytest.mark.parametrize(
    ("url", "kind", "token", "said"),
    [
        (URL, "is_private", "", "or it is private. Correct its name, or set HF_TOKEN"),
        (f"{URL}s", "", TOKEN, "no such repository.*a token that may read it"),
        (URL, "is_gated", "", "gated. Accept its terms.*set HF_TOKEN"),
        (URL, "is_gated", TOKEN, "gated. Accept its terms.*account of the token"),
        (URL, "", "hf_revoked", "the token is not accepted"),
        (URL, "", "hf_a\nb", "invalid characters"),
        (f"{URL}@v2", "", "", "no such branch, tag or commit"),
    ],
)
def test_a_refusal_says_what_to_do(hub, monkeypatch, url, kind, token, said):
    monkeypatch.setenv("HF_TOKEN", token)
    hub.commit({"a.jsonl": b"{}"})
    if kind:
        setattr(hub.repositories[REPOSITORY], kind, True)
    with pytest.raises(InvalidDataset, match=said) as raised:
        distroml.dataset(url)
    assert "hf_" not in raised.value.detail


def test_the_token_that_a_login_has_saved_is_used(hub, tmp_path):
    hub.commit({"a.bin": DIGITS})
    hub.repositories[REPOSITORY].is_private = True
    (tmp_path / "huggingface").mkdir()
    (tmp_path / "huggingface/token").write_text(f"{TOKEN}\r\n", "utf-8-sig")
    assert sizes(URL) == {"a.bin": 10}


def test_a_saved_token_that_has_expired_is_not_to_be_replaced_by_another_that_will(hub, tmp_path):
    hub.commit({"a.jsonl": b"{}"})
    (tmp_path / "huggingface").mkdir()
    (tmp_path / "huggingface/token").write_text("hf_expired")
    with pytest.raises(InvalidDataset, match=r"browser expires.*HF_TOKEN to a user access token"):
        distroml.dataset(URL)


@pytest.mark.frameworks
@pytest.mark.parametrize("refresh_token", [REFRESH_TOKEN, "revoked"])
def test_the_library_is_asked_once_to_renew_an_expired_login(hub, tmp_path, refresh_token):
    hub.commit({"a.bin": DIGITS})
    hub.repositories[REPOSITORY].is_private = True
    (home := tmp_path / "huggingface").mkdir()
    (home / "token").write_text("hf_expired")
    (home / "stored_tokens").write_text(
        f"[login]\nhf_token = hf_expired\nrefresh_token = {refresh_token}\nexpires_at = 1\n"
    )
    with ThreadPoolExecutor(4) as pool:
        listings = [pool.submit(sizes, URL) for _ in range(4)]
    for listing in listings:
        if refresh_token == REFRESH_TOKEN:
            assert listing.result() == {"a.bin": 10}
        else:
            assert "the token is not accepted" in str(listing.exception())
    assert [request.target for request in hub.api.seen].count("/oauth/token") == 1


def test_an_endpoint_that_is_no_hub_is_named(hub, monkeypatch):
    hub.api.faults.append(Reply(200, {}, b"<html>Sign in</html>"))
    with pytest.raises(InvalidDataset, match="does not respond like a Hugging Face hub"):
        at_commit(URL)
    monkeypatch.setenv("HF_ENDPOINT", hub.api.url.replace("//", "//me:hunter2@"))
    with pytest.raises(InvalidDataset, match="HF_ENDPOINT must be the URL of a server without"):
        open_store(URL)


def test_requests_go_through_the_proxy_of_the_environment(hub, monkeypatch):
    proxy = Server(lambda request: part_of(DIGITS, request))
    try:
        monkeypatch.setenv("http_proxy", proxy.url)
        monkeypatch.setenv("no_proxy", "")
        assert open_store(URL).read("a.bin", 1, 2).data == b"12"
    finally:
        proxy.close()
    assert proxy.seen[0].target == f"{hub.api.url}/datasets/{REPOSITORY}/resolve/main/a.bin"


def test_a_second_epoch_comes_from_the_cache(hub):
    hub.commit({"train.jsonl": '{"n": 1}\n', "test.jsonl": '{"n": 2}\n'})
    first, second = (distroml.dataset(URL, split="test") for _ in range(2))
    hub.commit({"test.jsonl": '{"n": 3}\n'})
    assert first[0] == {"n": 2}
    hub.cdn.seen.clear()
    assert (second[0], hub.cdn.seen) == ({"n": 2}, [])


CARD = """---
configs:
- config_name: en
  default: true
  data_files:
  - {split: train, path: en/fit-*}
  - {split: holdout, path: [en/rest.jsonl]}
- config_name: de
  data_dir: de
---
"""
THEIRS = f"""
import json, datasets, huggingface_hub as hub
files = hub.HfFileSystem()
print(json.dumps({{
    "commit": hub.HfApi().dataset_info("{REPOSITORY}", expand=["sha"]).sha,
    "sizes": {{at.split("/", 3)[3]: one["size"] for at, one in files.find("{URL}", detail=True).items()}},
    "range": files.cat_file("{URL}/en/rest.jsonl", 2, 5).decode(),
    "samples": [
        [subset, split, rows.to_list()]
        for subset in (None, "de")
        for split, rows in datasets.load_dataset("{REPOSITORY}", subset).items()
    ],
}}))
"""


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*Read as the subset en")
def test_the_libraries_of_hugging_face_get_the_same_from_this_hub(hub):
    names = ["en/fit-0", "en/fit-1", "en/rest", "de/train/a", "de/dev/a"]
    hub.commit({"README.md": CARD} | {f"{at}.jsonl": json.dumps({"at": at}) for at in names})
    hub.page_entries = 3
    # Else datasets also asks its viewer, and counts the download, at hosts of their own.
    local = "import datasets; datasets.config.USE_PARQUET_EXPORT = False"
    quiet = {"HF_UPDATE_DOWNLOAD_COUNTS": "0", "HF_HUB_DISABLE_TELEMETRY": "1"}
    online = {"HF_HUB_OFFLINE": "0", "HF_DATASETS_OFFLINE": "0", "HF_HUB_DISABLE_XET": "1"}
    # What they might still send elsewhere ends at this server too.
    closed = dict.fromkeys(("http_proxy", "https_proxy"), hub.cdn.url)
    done = subprocess.run(
        [sys.executable, "-c", local + THEIRS],
        env=os.environ | quiet | online | closed,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    theirs = json.loads(done.stdout)
    assert at_commit(URL) == f"{URL}@{theirs['commit']}"
    assert sizes(URL) == theirs["sizes"]
    assert open_store(URL).read("en/rest.jsonl", 2, 3).data.decode() == theirs["range"]
    assert len(theirs["samples"]) == 4
    for subset, split, rows in theirs["samples"]:
        ours = distroml.dataset(URL, subset=subset, split=split)
        assert [ours[at] for at in range(len(ours))] == rows
