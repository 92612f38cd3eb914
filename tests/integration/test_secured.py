"""Real nodes with TLS and accounts, used as the manual says."""

from __future__ import annotations

import asyncio
import io
import re
import shlex
from pathlib import Path
from urllib.request import urlopen

import pytest

from distroml import Job
from distroml.cli.main import run
from distroml.client import AsyncClient
from distroml.errors import PermissionDenied, Unauthorized
from distroml.local_cluster import LocalCluster, LocalNode
from tests.security.provider import CLIENT_ID, USER_CODE, running_provider

pytestmark = pytest.mark.integration

MANUAL = Path(__file__).parents[2] / "docs" / "cluster" / "security.md"


@pytest.fixture(autouse=True)
def fresh_user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DISTROML_CREDENTIALS_FILE", str(tmp_path / "credentials.json"))
    monkeypatch.delenv("DISTROML_URL", raising=False)


async def shell(line: str) -> None:
    command, _, stdin = line.partition(" < ")
    typed = await asyncio.to_thread(Path(stdin).read_bytes) if stdin else b""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(typed)))
        assert await asyncio.to_thread(run, shlex.split(command)[1:]) == 0, line


def recipe(cluster: LocalCluster) -> list[list[str]]:
    """The lines of each block, with the cluster's addresses in place of three hosts."""
    text = MANUAL.read_text().partition("## A secured cluster")[2].partition("\n## ")[0]
    for name, node in cluster.nodes.items():
        text = text.replace(f"gpu-{name}:7101", node.peer_address)
        text = text.replace(f"gpu-{name}:8101", node.url.removeprefix("http://"))
        text = text.replace(f"gpu-{name}", "127.0.0.1")
    return [block.replace("$ ", "").splitlines() for block in re.findall(r"```\w+\n([^`]+)", text)]


@pytest.mark.slow
async def test_the_recipe_for_three_nodes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    cluster = LocalCluster(tmp_path)
    prepare, settings, start, use = recipe(cluster)
    for line in prepare:
        await shell(line)
    (tmp_path / "node.toml").write_text("\n".join(settings))
    for (name, node), line in zip(cluster.nodes.items(), start, strict=True):
        http = node.url.removeprefix("http://")
        flags = [*line.split()[1:], f"--http={http}", f"--data-dir={name}", "--slots=0"]
        cluster.nodes[name] = LocalNode(
            name, tmp_path, flags, http, node.peer_address, scheme="https"
        )
    cluster.ca_file = tmp_path / "pki" / "ca.crt"
    async with cluster:
        for line in use:
            await shell(line)
        (token,) = set(re.findall(r"dml_\w{65}", capsys.readouterr().out))
        cluster.ca_file.unlink()
        cluster.nodes["a"].kill()
        async with AsyncClient(token=token) as member, AsyncClient(token="") as stranger:
            assert (await member.whoami())["roles"] == {"vision": "submit"}
            with pytest.raises(Unauthorized, match="distroml login"):
                await stranger.jobs()
    assert token not in cluster.log_tails(1000)


@pytest.mark.slow
async def test_signing_in_at_an_identity_provider(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("BROWSER", "any")
    monkeypatch.setattr("webbrowser.open", lambda url: urlopen(url, timeout=30).close())
    async with running_provider() as provider:
        provider.google_secret = "known-to-all"
        flags = [
            f"--oidc-issuer={provider.url}",
            f"--oidc-client-id={CLIENT_ID}",
            "--oidc-public-client-secret=known-to-all",
            "--oidc-roles=team=default:submit",
        ]
        async with LocalCluster(
            tmp_path, nodes=1, slots=0, auth=True, tls=True, arguments=flags
        ) as cluster:
            login = f"distroml login --oidc {cluster.urls[0]} --ca-file {cluster.ca_file}"
            provider.claims["groups"] = ["/guests"]
            await shell(f"{login} --browser")
            assert "'groups' has /guests;" in capsys.readouterr().err
            assert "researcher has no roles" in cluster.log_tails(10_000)
            await shell("distroml logout")
            provider.claims["groups"] = ["/team"]
            await shell(login)
            assert USER_CODE in capsys.readouterr().err
            async with AsyncClient() as client:
                assert await client.upload_code(MANUAL.parent)
                job = await client.submit({"name": "signed-in"})
                assert job["submitted_by"] == "researcher"
                await asyncio.to_thread(lambda: Job(job["job_id"]).cancel())
                assert [event async for event in client.stream(job["job_id"])][-1]["type"] == "end"
                await shell("distroml logout")
                assert not provider.refresh_tokens
                with pytest.raises(Unauthorized):
                    await client.jobs()
            async with cluster.client(token=provider.token(groups=["guests"])) as guest:
                assert (await guest.whoami())["roles"] == {}
                with pytest.raises(PermissionDenied):
                    await guest.submit({})


async def test_a_node_added_to_a_secured_local_cluster_can_join_it(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path, nodes=1, slots=0, auth=True, tls=True)
    first, added = cluster.nodes["a"], cluster.add("b")
    first.arguments += ["--peers", f"a={first.peer_address}"]
    added.arguments += ["--join", f"a={first.peer_address}", "--listen", added.peer_address]
    assert added.url.startswith("https://")
    async with cluster, cluster.client("b", token="") as anonymous:
        with pytest.raises(Unauthorized):
            await anonymous.whoami()
