"""Tokenizing only the new end of a prompt, and hashing tokens natively."""

import asyncio
import json
import random
import re
import zlib
from types import SimpleNamespace

import numpy as np
import pytest

from kvferry.common.prefixes.prefix_hashes import hash_blocks
from kvferry.keys import Fingerprint, block_keys
from kvferry.router.backends.proxy.prefixes.known_prompts import KnownPrompts, Prompt
from kvferry.router.backends.proxy.prefixes.tokenizing import NotTokenizedError, Tokenizer
from kvferry.router.payloads.bodies import read
from kvferry.router.request.tokens import hash_keys, parse_tokens, to_tokens
from tests.router.backends.proxy.chats import build_chat

DOCUMENT = " ".join(f'wörd{index} "語"\n' for index in range(3000))


class Engine:
    """Stands in for the client of an instance, with a chat template and one token per word."""

    def __init__(self):
        self.num_bytes = 0
        self.seconds = 0
        self.now = 0
        self.numbers_turns = False
        self.tokenizer = Tokenizer(SimpleNamespace(now=lambda: self.now))

    def encode(self, body):
        turns = [f"<{each['role']}> {each['content']} <end> " for each in body.get("messages", ())]
        text = body.get("prompt") or f"<start> {''.join(turns)}<assistant>{len(turns) if self.numbers_turns else ''} <think>"
        return [zlib.crc32(word.encode()) for word in re.findall(r"\s*\S+", text)]

    async def fetch(self, path, headers, body):
        self.num_bytes += len(body)
        await asyncio.sleep(self.seconds)
        return 200, json.dumps({"count": 1, "tokens": self.encode(json.loads(bytes(body))), "token_strs": None}).encode()

    async def check(self, seconds=30, **body):
        """Check the router's tokens for a request, and return the bytes that it sent to get them."""
        self.num_bytes = 0
        tokens = await self.tokenizer.tokenize(self, read(json.dumps(body).encode()), {}, seconds)
        assert tokens.tolist() == self.encode(body)
        return self.num_bytes


@pytest.mark.parametrize("role_first", [True, False])
async def test_only_the_new_end_of_a_chat_is_tokenized(role_first):
    engine = Engine()
    texts = [DOCUMENT + " Why?"]
    assert await engine.check(messages=build_chat(*texts, role_first=role_first)) > len(DOCUMENT)
    assert await engine.check(messages=build_chat(DOCUMENT + " How so?", role_first=role_first)) < 1500
    for turn in range(5):
        texts += f"Answer {turn}.", f"Question {turn}?"
        assert await engine.check(messages=build_chat(*texts, role_first=role_first)) < 1500
    assert await engine.check(messages=build_chat(*texts, role_first=role_first)) == 0


async def test_cached_tokenization_is_reused_only_for_the_same_tenant_and_options_until_it_expires():
    engine = Engine()
    await engine.check(prompt=DOCUMENT, cache_salt="a")
    assert await engine.check(prompt=DOCUMENT + "s and more", cache_salt="a") < 1500
    for other in ({"cache_salt": "b"}, {}, {"cache_salt": "a", "model": "m"}, {"cache_salt": "a", "add_special_tokens": False}):
        assert await engine.check(prompt=DOCUMENT, **other) > len(DOCUMENT)
    engine.now += 601
    assert await engine.check(prompt=DOCUMENT, cache_salt="a") > len(DOCUMENT)


async def test_whole_chat_is_tokenized_if_its_last_messages_tokenize_differently_on_their_own():
    engine = Engine()
    engine.numbers_turns = True
    await engine.check(messages=build_chat(DOCUMENT, *"abcd"))
    assert await engine.check(messages=build_chat(DOCUMENT, *"abcdef")) > len(DOCUMENT)


async def test_tokenize_timeout_grows_with_the_prompt_length():
    engine = Engine()
    await engine.check(seconds=0, prompt="w" * 4_000_000)
    engine.seconds = 60
    with pytest.raises(NotTokenizedError, match="timeout"):
        await engine.check(seconds=0, prompt="short")


def test_token_cache_evicts_its_oldest_prompts_when_full():
    known = KnownPrompts(max_bytes=50_000)
    prompts = [Prompt(b"", letter * 10_000) for letter in (b"a", b"b", b"c")]
    for prompt in prompts:
        known.add(prompt, np.zeros(1, np.uint32), 0)
    assert [known.find(each, 0) is not None for each in prompts] == [False, True, True]


def test_single_turn_prompts_do_not_evict_ongoing_conversations_from_the_token_cache():
    # 1 MiB of tokens
    known = KnownPrompts()
    tokens = np.zeros(1 << 18, np.uint32)
    rng = random.Random(0)
    ongoing, slow, *others = [Prompt(b"", rng.randbytes(20_000)) for _ in range(200)]

    def add_turn(prompt):
        longer = Prompt(b"", prompt.text[:-1] + b" and more")
        found = known.find(longer, 0)
        known.add(longer, tokens, 0, found and found[0])

    for prompt in (ongoing, slow):
        known.add(prompt, tokens, 0)
    add_turn(ongoing)
    for prompt in others[:50]:
        known.add(prompt, tokens, 0)
    assert not known.find(slow, 0)
    add_turn(slow)
    for prompt in others[50:]:
        known.add(prompt, tokens, 0)
    assert [each for each in (ongoing, slow, *others) if known.find(each, 0)] == [ongoing, slow, *others[-31:]]


@pytest.mark.parametrize("block_tokens", [1, 16, 25, 26, 27, 58, 528])  # 26 and 58 end exactly with a BLAKE2b block.
def test_natively_hashed_block_keys_equal_those_of_the_python_implementation(block_tokens):
    rng = random.Random(block_tokens)
    model = Fingerprint("m", "r", "float32")
    tokens = [rng.getrandbits(32) for _ in range(4 * block_tokens - 1)]
    parsed = parse_tokens(json.dumps(tokens).encode())
    assert hash_keys("n", model, block_tokens, parsed, [b"v"]) == block_keys("n", model, block_tokens, tokens, [b"v"])
    first, *others = hash_blocks(("n",), parsed, block_tokens)
    assert hash_blocks(first, tokens[block_tokens:], block_tokens) == others
    assert first not in hash_blocks(("m",), tokens, block_tokens)


@pytest.mark.parametrize("text", [b"[]", b"[-1]", b"[1.5]", b"[4294967296]", b"[1,]", b"[1", b"[[1]]", b"[true]", b"null"])
def test_json_that_is_not_a_list_of_token_ids_is_not_parsed_as_tokens(text):
    assert parse_tokens(text) is None


@pytest.mark.parametrize("item", [-1, 1 << 32, 1 << 64, -(1 << 64), True, 1.0, "1", None, [1]])
def test_token_ids_are_accepted_only_as_a_nonempty_list_of_32_bit_integers(item):
    assert to_tokens([0, 7, (1 << 32) - 1]).tolist() == [0, 7, (1 << 32) - 1]
    assert to_tokens([item]) is to_tokens([1, item]) is to_tokens([]) is None
