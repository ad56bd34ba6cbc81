"""Makes text from users and peers safe to show in a terminal or a log."""


def escape_unprintable(text: str) -> str:
    r"""Write control characters, line breaks and invisible characters as Python does, such as ``\x1b`` or ``\u202e``."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else repr(char)[1:-1] for char in text)
