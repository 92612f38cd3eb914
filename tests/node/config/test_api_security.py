"""The settings that guard the API."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from distroml.model.accounts import Role
from distroml.node.config.sources import unknown_variables
from distroml.security.certificates import make_authority, make_node
from distroml.security.claims import Grant
from tests.node.config.given import config, refusal
from tests.security.issuing import Issued

OIDC = ("--oidc-issuer=https://sso.example", "--oidc-client-id=distroml")


def test_beyond_loopback_it_names_what_is_lacking(tmp_path: Path) -> None:
    chain, key = Issued(None, "127.0.0.1").write(tmp_path)
    public, https = "--http=0.0.0.0:8101", (f"--https-cert={chain}", f"--https-key={key}")
    for given, lacking in (
        ((), ["no TLS", "no tokens"]),
        (https, ["no tokens"]),
        (("--auth",), ["no TLS"]),
    ):
        detail = refusal(public, *given).detail
        assert [one for one in ("no TLS", "no tokens") if one in detail] == lacking
    for tokens in (("--auth",), OIDC):
        assert config(public, *https, *tokens).http_url.startswith("https://")


def test_the_certificate_of_the_peer_links_serves_the_api_only_when_asked(tmp_path: Path) -> None:
    authority = make_authority(tmp_path, cluster="distroml", days=9, force=False)
    made, _ = make_node(tmp_path, "a", hosts=(), days=9, force=False)
    links = (
        "--name=a",
        f"--tls-cert={made.certificate}",
        f"--tls-key={made.private_key}",
        f"--tls-ca={authority.certificate}",
    )
    assert config(*links).certificate is None
    assert config(*links, "--https", "--http-url=gpu-1:8101").http_url == "https://gpu-1:8101"


@pytest.mark.parametrize(
    ("argv", "field"),
    [
        (["--https"], "https"),
        (["--https-cert=a.crt"], "https_key"),
        (["--https-cert=absent.crt", "--https-key=absent.key"], "https_cert"),
        (["--oidc-roles=ops=*:admin"], "oidc_roles"),
        (OIDC[:1], "oidc_client_id"),
        (["--oidc-issuer=http://sso.example"], "oidc_issuer"),
        (["--oidc-issuer=https://sso.example/.well-known/openid-configuration"], "oidc_issuer"),
        ([*OIDC, "--oidc-roles=ops=admin"], "oidc_roles"),
        ([*OIDC, "--oidc-roles=ops=*:admin staff=*:read"], "oidc_roles"),
        ([*OIDC, "--oidc-roles=*:admin"], "oidc_roles"),
        ([*OIDC, "--oidc-ca=absent.crt"], "oidc_ca"),
    ],
)
def test_mistakes_name_their_setting(argv: list[str], field: str) -> None:
    assert refusal(*argv).field == field


def test_groups_are_mapped_to_roles() -> None:
    oidc = config(*OIDC, DISTROML_OIDC_ROLES="/ML Team = vision:submit, org:ops=*:admin,").oidc
    assert oidc
    assert (oidc.audience, oidc.roles_claim) == ("distroml", "groups")
    assert oidc.grants == (
        Grant("/ML Team", "vision", Role.SUBMIT),
        Grant("org:ops", "*", Role.ADMIN),
    )


@pytest.mark.integration
def test_pyjwt_is_needed_only_with_a_provider(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "jwt", None)
    assert ".[oidc]" in refusal(*OIDC).detail
    script = "import sys; sys.modules['jwt'] = None; import distroml.node.composition, distroml.cli.commands.login"
    subprocess.run([sys.executable, "-c", script], check=True, timeout=120)


def test_the_variables_of_clients_are_not_misspelt_settings() -> None:
    names = ("TOKEN", "TOKEN_FILE", "CA_FILE", "ALLOW_HTTP", "CREDENTIALS_FILE")
    assert unknown_variables({f"DISTROML_{name}": "1" for name in names}) == []
