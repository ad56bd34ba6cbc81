"""The native core splits and matches random conversations as an oracle does that compares their parsed messages."""

import json
import os
import random
from array import array
from itertools import takewhile

import pytest

from kvferry.router.misses.memory import PromptMemory, Variant
from kvferry.router.misses.prompts import split
from kvferry.router.payloads import bodies
from tests.support.prefixes import count_common

SEEDS = range(int(os.environ.get("KVFERRY_TEST_MISS_SEEDS", "12")))
WORDS = ["word ", "é語", "\\", '"', "\n", "},{", "]", '"cache_control":{}', '"role":"system"', '"}]']


def write_message(rng, role):
    text = f"{rng.getrandbits(64):x}" + "".join(rng.choices(WORDS, k=rng.choice((0, 10, 300))))
    return dict([("role", role), ("content", text)][:: rng.choice((1, -1))])


def add_hint(rng, message, has_blocks):
    """Return a message with the same tokens."""
    hint = rng.choice(("cache_control", "prompt_cache_breakpoint")), rng.choice((None, {"type": "ephemeral"}))
    is_block = has_blocks and message["role"] != "system"
    members = [("type", "text"), ("text", message["content"])][:: rng.choice((1, -1))] if is_block else [*message.items()]
    members.insert(rng.choice((0, 1, 2)), hint)
    return {**message, "content": [dict(members)]} if is_block else dict(members)


def list_parts(messages):
    texts = [json.dumps(each, ensure_ascii=False, separators=(",", ":")).encode() for each in messages]
    num_system = len(list(takewhile(lambda each: each["role"] == "system", messages)))
    return [b"", b",".join(texts[:num_system]), *texts[num_system:]]


def generate(rng):
    """Yield conversations that repeat, continue, cut or edit earlier ones."""
    sent = [[write_message(rng, role) for role in (*["system"] * count, "user")] for count in range(3)]
    for _ in range(60):
        messages = list(rng.choice(sent[-6:]))
        if rng.random() < 0.3:
            start = rng.randrange(len(messages))
            messages[start : start + rng.randrange(9)] = [write_message(rng, "user")]
        messages += [write_message(rng, rng.choice(("user", "assistant", "tool"))) for _ in range(rng.randrange(5))]
        sent.append(messages)
        yield messages


@pytest.mark.parametrize("seed", SEEDS)
def test_native_message_splitting_and_prefix_matching_agree_with_parsed_json(seed):
    rng = random.Random(seed)
    memory = PromptMemory()
    has_blocks = seed % 2 == 1
    hashes = {}
    history = {"red": [], "blue": []}
    for number, messages in enumerate(generate(rng)):
        hinted = [add_hint(rng, each, has_blocks) if rng.random() < 0.2 else each for each in messages]
        body = bodies.read(bytearray(json.dumps({"messages": hinted}, indent=rng.choice((None, 1))).encode()))
        prompt = split(body, bodies.encode_messages(body), seed)
        parts = list_parts(messages)
        assert list(array("Q", prompt.pack_sizes())) == list(map(len, parts))
        for part, found in zip(parts, array("Q", prompt.pack_hashes()), strict=True):
            assert hashes.setdefault(part, found) == found

        tenant, other = rng.sample(sorted(history), 2)
        match = memory.add(tenant, prompt, Variant("base", "", ()), str(number))
        shared = [(count_common(parts, each), at, len(each)) for at, each in history[tenant]]
        depth, base, base_length = max(shared, default=(0, None, 0))
        assert (match.num_parts, match.extends) == (depth, base_length == depth > 2)
        if match.extends:
            new = map(json.loads, parts[depth:])
            num_output = len(list(takewhile(lambda each: each["role"] == "assistant", new)))
            assert (match.base.instance, match.num_bytes) == (str(base), sum(map(len, parts[:depth])))
            assert match.output_bytes == sum(map(len, parts[depth : depth + num_output]))
        assert not match.base or int(match.base.instance) in dict(history[tenant])
        ends = [end for _, each in history[other] for end in (2, len(each)) if end > depth and each[:end] == parts[:end]]
        assert match.foreign_bytes == sum(map(len, parts[: max(ends, default=0)]))
        history[tenant].append((number, parts))
    assert len(set(hashes.values())) == len(hashes)


def test_request_body_buffer_is_released_only_when_the_prompt_parsed_from_it_is_freed():
    body = bodies.read(raw := bytearray(json.dumps({"input": ["x" * 300_000]}).encode()))
    prompt = split(body, {}, 1)
    match = PromptMemory().add("", prompt, Variant("base", "", ()))
    del body
    with pytest.raises(BufferError):
        raw.clear()
    del prompt
    raw.clear()
    assert match.visit.num_bytes == 300_002


@pytest.mark.parametrize("num_messages", [4096, 4097])
def test_prompt_with_over_4096_messages_is_treated_as_one_text(num_messages):
    assert split({"messages": [{}] * num_messages}, {}, 1).is_text == (num_messages > 4096)
