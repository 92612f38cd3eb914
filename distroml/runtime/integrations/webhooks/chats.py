"""Detection of the chat service behind a webhook URL, and the message format of each service.

If the URL does not identify the service, the user appends ``#chat=NAME``. A fragment is never sent to the server, and
works wherever a URL is accepted.
"""

from __future__ import annotations

import html
import re
from enum import StrEnum
from typing import Final

from yarl import URL

OPTION: Final = "chat="


class Chat(StrEnum):
    """The chat services whose incoming webhooks need their own message format."""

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
"""URL patterns that only suggest a chat service.

Other receivers, such as any Power Automate flow, have similar URLs and may expect the full signed notification.
"""


def named_in(url: URL) -> Chat | None:
    """Return the chat service named in the URL's ``#chat=`` fragment, if any. Raises ValueError if unknown."""
    return Chat(url.fragment.removeprefix(OPTION)) if url.fragment.startswith(OPTION) else None


def chat_of(url: URL) -> Chat | None:
    """Return the chat service behind a URL, or None for a generic receiver, which gets the full notification."""
    return named_in(url) or _matching(url, _CERTAIN)


def hint_for(url: URL) -> str:
    """Return a hint to add ``#chat=`` if the URL may belong to a chat service, or an empty string.

    The hint is shown even on success, since a Teams workflow responds with 202 to messages that it drops.
    """
    chat = None if chat_of(url) else _matching(url, _POSSIBLE)
    return f"; if this is {chat.title()}, end its URL with #{OPTION}{chat}" if chat else ""


def message_for(chat: Chat, text: str) -> dict[str, object]:
    """Build a chat service's message body, containing only the text.

    Google Chat rejects other fields, and Mattermost gives ``type`` its own meaning.
    """
    match chat:
        case Chat.SLACK:  # Slack parses <module> as a link, and <!channel> as a mention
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
    location = f"{url.raw_host}{url.path}".rstrip("/")
    return next(
        (chat for chat, pattern in patterns.items() if re.fullmatch(pattern, location)), None
    )
