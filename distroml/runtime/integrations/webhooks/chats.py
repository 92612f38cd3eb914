"""Which chat is behind a webhook's URL, and the body that it accepts. Pure.

Where the URL does not identify the chat, its owner ends it with ``#chat=NAME``. A fragment is never sent, and fits wherever a URL does.
"""

from __future__ import annotations

import html
import re
from enum import StrEnum
from typing import Final

from yarl import URL

OPTION: Final = "chat="


class Chat(StrEnum):
    """Those whose incoming webhooks get a body of their own."""

    SLACK = "slack"
    DISCORD = "discord"
    GOOGLE_CHAT = "google-chat"
    MATTERMOST = "mattermost"
    TEAMS = "teams"


_DISCORD: Final = r"([\w-]+\.)?discord(app)?\.com/api(/v\d+)?/webhooks/[^/]+/[^/]+"
_CERTAIN: Final = {
    Chat.SLACK: rf"hooks\.slack(-gov)?\.com/services/.*|{_DISCORD}/slack",
    Chat.DISCORD: _DISCORD,
    Chat.GOOGLE_CHAT: r"chat\.googleapis\.com/.*",
    Chat.MATTERMOST: r"[\w-]+\.cloud\.mattermost\.com/hooks/.*",
    Chat.TEAMS: r"[\w-]+\.webhook\.office\.com/.*",
}
_POSSIBLE: Final = {
    Chat.MATTERMOST: r".*/hooks/[a-z0-9]{26}",
    Chat.TEAMS: r"[^/]+\.(logic\.azure|api\.powerplatform)\.com/.*",
}
"""Other programs have such URLs too, such as any flow of Power Automate, and may read the signed document."""


def named_in(url: URL) -> Chat | None:
    """The chat that its owner has named. Raises ValueError for an unknown one."""
    return Chat(url.fragment.removeprefix(OPTION)) if url.fragment.startswith(OPTION) else None


def chat_of(url: URL) -> Chat | None:
    """None: the receiver gets the whole notification."""
    return named_in(url) or _matching(url, _CERTAIN)


def hint_for(url: URL) -> str:
    """What to add to the result of an attempt. A workflow of Teams responds with 202 also to what it drops."""
    chat = None if chat_of(url) else _matching(url, _POSSIBLE)
    return f"; if this is {chat.title()}, end its URL with #{OPTION}{chat}" if chat else ""


def message_for(chat: Chat, text: str) -> dict[str, object]:
    """Nothing but the text: Google Chat refuses other fields, and Mattermost has a ``type`` of its own."""
    match chat:
        case Chat.SLACK:  # it takes <module> for a link, and <!channel> for a mention
            return {"text": html.escape(text, quote=False)}
        case Chat.DISCORD:
            return {"content": text, "allowed_mentions": {"parse": []}}
        case Chat.GOOGLE_CHAT | Chat.MATTERMOST:
            return {"text": text}
        case Chat.TEAMS:
            block = {"type": "TextBlock", "text": text, "wrap": True}
            card = {"type": "AdaptiveCard", "version": "1.2", "body": [block]}
            attachment = {"contentType": "application/vnd.microsoft.card.adaptive", "content": card}
            return {"type": "message", "attachments": [attachment]}


def _matching(url: URL, patterns: dict[Chat, str]) -> Chat | None:
    place = f"{url.raw_host}{url.path}".rstrip("/")
    return next((chat for chat, one in patterns.items() if re.fullmatch(one, place)), None)
