"""Where notifications may go. These are pure functions: nothing here opens a connection."""

import pytest

from distroml.errors import InvalidSpec
from distroml.runtime.integrations.webhooks.destinations import (
    address_refusal,
    checked_url,
    parse_rule,
)

EVERYTHING = ("*", "0.0.0.0/0", "::/0")


@pytest.mark.parametrize(
    ("rule", "allowed", "refused"),
    [
        ("hooks.example.com", "https://HOOKS.example.com./x", "https://hooks.example.com.test/x"),
        ("*.example.com", "https://a.b.example.com", "https://notexample.com"),
        ("example.com:443", "https://example.com", "http://example.com"),
        ("10.0.0.0/24", "http://10.0.0.7:9000", "http://10.0.1.7"),
        ("10.0.0.7", "http://[::ffff:10.0.0.7]", "http://example.com"),
        ("[fd12::/16]:80", "http://[fd12::1]", "http://[fd12::1]:81"),
        ("*", "https://example.com", "http://127.0.0.1"),
    ],
)
def test_a_rule_allows_what_it_names_and_no_more(rule, allowed, refused):
    assert str(parse_rule(f" {rule.upper()}\r\n")) == rule
    checked_url(allowed, [rule])
    for url, rules in ((refused, [rule]), (allowed, [])):
        with pytest.raises(InvalidSpec, match="distroml webhook allow"):
            checked_url(url, rules)


@pytest.mark.parametrize(
    "address",
    [
        "169.254.169.254",
        "::ffff:169.254.169.254",
        "64:ff9b::a9fe:a9fe",
        "2002:a9fe:a9fe::",
        "fe80::1",
        "fd00:ec2::254",
        "100.100.100.200",
        "168.63.129.16",
        "0.0.0.0",
        "::",
        "224.0.0.1",
    ],
)
def test_no_rule_opens_link_local_and_metadata_addresses(address):
    assert "never" in address_refusal(address, 80, EVERYTHING)
    with pytest.raises(InvalidSpec, match="never"):
        checked_url(f"http://[{address}]/" if ":" in address else f"http://{address}/", EVERYTHING)


def test_a_name_may_lead_to_a_private_address_only_if_that_is_listed():
    assert address_refusal("1.2.3.4", 443, ["*"]) is None
    assert address_refusal("10.0.0.7", 443, ["*", "10.0.0.0/8"]) is None
    assert "not a public address" in address_refusal("10.0.0.7", 443, ["*", "10.0.0.0/8:80"])


@pytest.mark.parametrize(
    "rule",
    [
        "",
        "a b",
        "https://a.example/hidden",
        "10.0.0.1/8",
        "a:0",
        "a*",
        "300.1.1.1",
        "169.254.0.0/24",
    ],
)
def test_what_is_no_destination_is_refused(rule):
    with pytest.raises(InvalidSpec) as refusal:
        parse_rule(rule)
    assert "hidden" not in refusal.value.detail


@pytest.mark.parametrize(
    "url",
    [
        "a.example/hidden",
        "file:///hidden",
        "http://u:hidden@a.example",
        "http://a.example:99999/",
        "http://[",
        "http://a.example/\nhidden",
        "http:///hidden",
    ],
)
def test_a_wrong_url_is_refused_without_being_repeated(url):
    with pytest.raises(InvalidSpec) as refusal:
        checked_url(url, EVERYTHING)
    assert "hidden" not in refusal.value.detail
