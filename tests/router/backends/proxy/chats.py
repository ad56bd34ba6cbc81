"""Builds chats for the tests of the router's tokenization."""

import pytest

from kvferry.router import native

needs_core = pytest.mark.skipif(not native.prompts, reason="needs the native core")


def build_chat(*texts, role_first=True):
    messages = [{"role": ("user", "assistant")[index % 2], "content": text} for index, text in enumerate(texts)]
    return messages if role_first else [dict(reversed(each.items())) for each in messages]
