"""Each chat gets a body that it shows. The stand-ins refuse what the services are known to refuse."""

import json

import pytest
from yarl import URL

from distroml.errors import InvalidSpec
from distroml.runtime.integrations.webhooks.chats import Chat, chat_of, message_for
from distroml.runtime.integrations.webhooks.destinations import checked_url
from distroml.runtime.integrations.webhooks.posting import post
from tests.runtime.integrations.webhooks.receiver import receiving
from tests.runtime.integrations.webhooks.test_sending import SECRET, queued


def google_chat(body):
    assert body.keys() <= {"text", "cardsV2", "thread"}
    return body["text"]


def mattermost(body):
    assert body.get("type", "custom_").startswith("custom_")
    return body["text"]


def teams(body):
    (attachment,) = body["attachments"]
    assert (body["type"], attachment["content"]["type"]) == ("message", "AdaptiveCard")
    assert attachment["contentType"] == "application/vnd.microsoft.card.adaptive"
    return attachment["content"]["body"][0]["text"]


SHOWN_BY = {
    Chat.SLACK: lambda body: body["text"],
    Chat.DISCORD: lambda body: body["content"],
    Chat.GOOGLE_CHAT: google_chat,
    Chat.MATTERMOST: mattermost,
    Chat.TEAMS: teams,
}


@pytest.mark.parametrize("chat", Chat)
async def test_a_named_chat_shows_the_sentence(chat):
    async with receiving() as receiver:
        attempt = await post(queued(f"{receiver.url}#chat={chat}"), [SECRET], [receiver.address])
    assert attempt.result == "responded with 204"
    assert (
        SHOWN_BY[chat](json.loads(receiver.heard[0][0])) == "Job job (job-1) is CANCELLED: enough"
    )


@pytest.mark.parametrize(
    ("url", "chat"),
    [
        ("hooks.slack.com/services/T0/B0/key", "slack"),
        ("hooks.slack.com/triggers/T0/1/key", None),
        ("discord.com/api/webhooks/1/key?thread_id=2", "discord"),
        ("ptb.discordapp.com/api/v10/webhooks/1/key/", "discord"),
        ("discord.com/api/webhooks/1/key/slack", "slack"),
        ("chat.googleapis.com/v1/spaces/A/messages?key=k", "google-chat"),
        ("team.cloud.mattermost.com/hooks/key", "mattermost"),
        ("team.webhook.office.com/webhookb2/key", "teams"),
        ("prod-1.westus.logic.azure.com:443/workflows/1", None),
        ("example.com/discord.com/api/webhooks/1/key#other", None),
    ],
)
def test_only_a_certain_url_tells_its_chat(url, chat):
    assert chat_of(URL(f"https://{url}")) == chat


async def test_a_url_that_may_be_a_chat_keeps_its_body_and_gets_a_hint():
    async with receiving() as receiver:
        attempt = await post(
            queued(f"{receiver.url}/hooks/{'k' * 26}"), [SECRET], [receiver.address]
        )
    assert attempt.result.endswith("end its URL with #chat=mattermost")
    assert json.loads(receiver.heard[0][0])["type"] == "job.cancelled"


def test_an_unknown_chat_is_refused():
    with pytest.raises(InvalidSpec, match="one of: slack, discord"):
        checked_url("https://example.com/#chat=team", ["*"])


def test_a_reason_is_no_markup_for_slack():
    assert message_for(Chat.SLACK, "in <module>") == {"text": "in &lt;module&gt;"}
