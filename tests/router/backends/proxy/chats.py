"""Builds chats for the tests of the router's tokenization."""


def build_chat(*texts, role_first=True):
    messages = [{"role": ("user", "assistant")[index % 2], "content": text} for index, text in enumerate(texts)]
    return messages if role_first else [dict(reversed(each.items())) for each in messages]
