"""Builds vLLM's KV cache events without vLLM."""

from tests.fakes.cache_feed import MockFeed

SIZE = 32
PROMPT = "0123456789abcdef" * 16


def make_event(kind, **fields):
    return {"type": kind, "medium": "GPU", **fields}


def store(text, index, salt=""):
    """Return vLLM's event for one block of a prompt with a token for each byte."""
    name, parent = (hash((salt, text[: end * SIZE])) for end in (index + 1, index))
    fields = {"token_ids": list(text[index * SIZE : (index + 1) * SIZE].encode()), "block_size": SIZE}
    extra_keys = [(salt,) if salt and not index else None]
    return make_event(
        "BlockStored", block_hashes=[name], parent_block_hash=parent if index else None, extra_keys=extra_keys, **fields
    )


def create_feed(text="", num_blocks=0):
    """Return the feed of a cache that has the first blocks of ``text``."""
    feed = MockFeed(SIZE)
    feed.log.apply([store(text, index) for index in range(num_blocks)])
    return feed
