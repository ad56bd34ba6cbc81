"""Records whether this process belongs to a plain server that uses kvferry. Any SGLang process can import this module.

Such a server gets the features of one with kvferry's transfer backend. A program can create different engines in turn, so the
answer is that of the latest.
"""

_is_pooled = False


def set_pooled(*, is_pooled: bool) -> None:
    global _is_pooled  # noqa: PLW0603 - Like SGLang's own settings, this belongs to the process.
    _is_pooled = is_pooled


def is_pooled() -> bool:
    return _is_pooled
