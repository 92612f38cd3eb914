"""Error texts keep their meaning, and lose what identifies a site."""

from __future__ import annotations

import pytest

from distroml.sdk.selftest.privacy import MAX_CHARACTERS, scrubbed
from distroml.security.tokens import new_token

ALIASES = {"a": "node-1", "Falcon": "node-2", "falcon-2": "node-3", "10.1.2.3:7000": "node-4"}
PRIVATE = {"mallory", "vision", ""}
UUID = "8f3c1a52-77de-4b1c-9a0e-5d2f6c7b8e90"


@pytest.mark.parametrize(
    ("text", "shared"),
    [
        ("rank 1 on a lost a GPU; node a", "rank 1 on node-1 lost a GPU; node node-1"),
        ("falcon-2, FALCON and 10.1.2.3:7000", "node-3, node-2 and node-4"),
        ("user mallory of project 'vision'", "user <name> of project '<name>'"),
        ("gpu2-ru7:2144:2556 [2] NCCL WARN", "<host> [2] NCCL WARN"),
        ("cannot resolve db.corp.example.com.", "cannot resolve <host>."),
        ("closed by peer [192.168.7.12]:40112", "closed by peer [<ip>]:40112"),
        ("to fe80::1ff:fe23:4567%ib0 or ::1", "to <ip> or <ip>"),
        ("GET https://me:pw@store/x?sig=1 failed", "GET <address> failed"),
        ("File '/home/Jo Doe/x.py', line 3", "File '<path>', line 3"),
        (r"in /srv/acme/run, ~/x and C:\Users\jo", "in <path>, <path> and <path>"),
        ("ssh jo@login1", "ssh <user>"),
        (f"GPU-{UUID}, MIG-{UUID}, {UUID}, GPU-8f3c1a52", "<uuid>, <uuid>, <uuid>, <uuid>"),
        ("HF_TOKEN=abc and Bearer xyz", "<secret> and <secret>"),
        ("torch 2.13.0+cu130, driver 580.65.06:\nECC", "torch 2.13.0+cu130, driver 580.65.06: ECC"),
    ],
)
def test_private_details_are_scrubbed(text: str, shared: str) -> None:
    assert scrubbed(text, ALIASES, PRIVATE) == shared


def test_a_token_of_the_cluster_is_taken_out() -> None:
    assert scrubbed(f"refused {new_token()}", {}, ()) == "refused <token>"


def test_a_long_text_is_cut() -> None:
    assert len(scrubbed("error " * 10_000, {}, ())) == MAX_CHARACTERS
