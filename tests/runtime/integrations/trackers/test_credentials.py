"""How a node identifies itself to an MLflow server."""

import base64

import pytest
from aiohttp import test_utils, web

from distroml.spec.tracking import Mlflow
from tests.runtime.integrations.trackers.rig import Rig
from tests.runtime.integrations.trackers.wandb_server import KEY

BASIC = base64.b64encode(f"ci:{KEY}".encode()).decode()


@pytest.mark.parametrize(
    ("username", "header"), [("", f"Bearer {KEY}"), ("ci", f"Basic {BASIC}")], ids=["token", "user"]
)
async def test_the_secret_is_a_token_or_the_password_of_the_username(tmp_path, username, header):
    headers = set()

    async def refuse(request):
        headers.add(request.headers["Authorization"])
        return web.Response(status=401)

    async with test_utils.RawTestServer(refuse) as server:
        url = str(server.make_url(""))
        rig = Rig(tmp_path, Mlflow(url=url, username=username, secret="WANDB_API_KEY"))
        rig.train([1])
        await rig.turn()
    assert headers == {header}
