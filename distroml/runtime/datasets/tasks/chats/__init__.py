"""Chats for ``prepare``: their messages, the template that makes text of them, and which of its tokens are answers."""
