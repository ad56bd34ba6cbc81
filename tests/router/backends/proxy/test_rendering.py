"""The router's tokens for generated agent conversations on every API. tests/vllm repeats this with vLLM's own renderer."""

import json
import random
import zlib
from array import array

import msgspec
import pytest

from kvferry.clock import ManualClock
from kvferry.router.backends.proxy.prefixes.adapter_digests import AdapterDigests
from kvferry.router.backends.proxy.prefixes.tokenizing import NotTokenizedError, Tokenizer
from kvferry.router.payloads.bodies import read
from tests.fakes.conversations import PATHS, Conversation, list_parts


class Engine:
    """Stands in for the client of an instance with the plug-in. Its template refuses a tool's result without the call."""

    def __init__(self, *, drops_reasoning=False):
        self.drops_reasoning = drops_reasoning
        self.sizes = []

    def encode(self, body):
        parts = list_parts(body)
        last_question = max(index for index, (kind, _) in enumerate(parts) if kind == "user")
        tools = body.get("tools", [])
        system = body["system"][-1]["text"] if "system" in body else body.get("instructions")
        words = f"{system} {tools} {body.get('reasoning_effort')}".split()
        for index, (kind, text) in enumerate(parts):
            if kind == "result" and ("call", text.split()[0]) not in parts[:index]:
                return []
            if not (kind == "reasoning" and self.drops_reasoning and index < last_question):
                words += [f"<{kind}>", *text.split(" "), "<end>"]
        words.append("<may-call>" if tools else "<answer>")
        return [zlib.crc32(word.encode()) for word in words]

    async def fetch(self, path, headers, body):
        self.sizes.append(len(body))
        return 200, msgspec.msgpack.encode([array("I", self.encode(each)).tobytes() for each in json.loads(body)])


async def tokenize(tokenizer, engine, path, body, *, has_plugin=True):
    return await tokenizer.tokenize(engine, read(json.dumps(body).encode()), {}, 30, path=path, has_plugin=has_plugin)


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("seed", range(8))
async def test_router_tokenizes_a_new_chat_turn_exactly_without_sending_the_whole_conversation_to_the_engine(path, seed):
    rng = random.Random(seed)
    conversation = Conversation(rng, 6000, 80, num_tools=rng.choice((0, 1, 30)), reasons=rng.random() < 0.7)
    engine = Engine(drops_reasoning=rng.random() < 0.5)
    routers = [Tokenizer(ManualClock()) for _ in range(rng.randint(1, 3))]
    num_seen = {}
    for _ in range(12):
        router = rng.choice(routers)
        body = conversation.build(path)
        engine.sizes.clear()
        assert (await tokenize(router, engine, path, body)).tolist() == engine.encode(body)
        unseen = conversation.exchanges[num_seen.get(router, 0) :]
        may_be_rewritten = engine.drops_reasoning and conversation.tools and any(each.question for each in unseen)
        if router in num_seen and not may_be_rewritten and len(unseen) < 5:
            [size] = engine.sizes
            assert size < 7000 + 3000 * len(unseen) < len(conversation.task)
        num_seen[router] = len(conversation.exchanges)
        conversation.extend()


@pytest.mark.parametrize("path", PATHS)
async def test_long_tool_definitions_are_not_tokenized_again_for_a_short_conversation(path):
    conversation = Conversation(random.Random(0), 50, 50, num_tools=200)
    engine = Engine()
    tokenizer = Tokenizer(ManualClock())
    for _ in range(3):
        body = conversation.build(path)
        assert (await tokenize(tokenizer, engine, path, body)).tolist() == engine.encode(body)
        conversation.extend()
    assert sum(engine.sizes[1:]) < engine.sizes[0] / 4


@pytest.mark.parametrize(("hit_grows", "num_whole"), [(True, 1), (False, 3)])
async def test_cached_tokenization_of_a_conversation_expires_unless_growing_prefix_hits_confirm_it(hit_grows, num_whole):
    conversation = Conversation(random.Random(0), 6000, 20)
    engine = Engine()
    clock = ManualClock()
    tokenizer = Tokenizer(clock)
    for _ in range(8):
        tokens = await tokenize(tokenizer, engine, PATHS[1], conversation.build(PATHS[1]))
        tokenizer.confirm(tokens, len(tokens) - 50 if hit_grows else 1000)
        conversation.extend()
        clock.advance(250)
    assert sum(size > len(conversation.task) for size in engine.sizes) == num_whole


@pytest.mark.parametrize("padding", ["", "x" * 20_000], ids=["short", "long"])
@pytest.mark.parametrize(
    ("path", "item"),
    [
        (PATHS[0], {"role": "user", "content": [{"image_url": "a.png"}]}),
        (PATHS[0], {"role": "user", "content": [{"type": ["text"]}]}),
        (PATHS[1], {"role": "user", "content": [{"type": "tool_result", "content": [{"type": "image"}]}]}),
        (PATHS[2], {"role": "user", "content": [{"type": "input_image"}]}),
        (PATHS[2], {"type": "function_call_output", "output": [{"type": "input_image"}]}),
    ],
)
async def test_requests_with_media_are_not_tokenized_for_routing(path, item, padding):
    body = {"input" if path == PATHS[2] else "messages": [{"role": "user", "content": padding}] * 5 + [item]}
    with pytest.raises(NotTokenizedError, match="media"):
        await tokenize(Tokenizer(ManualClock()), None, path, body)


@pytest.mark.parametrize("path", PATHS)
async def test_router_cannot_tokenize_agent_conversations_if_the_engine_lacks_the_kvferry_plugin(path):
    body = Conversation(random.Random(0), 5, 5).build(path)
    with pytest.raises(NotTokenizedError, match="unsupported"):
        await tokenize(Tokenizer(ManualClock()), None, path, body, has_plugin=False)


async def test_cached_lora_digest_expires_and_an_unauthorized_response_is_not_cached():
    responses = [(401, b"no"), (200, b"old"), (200, b"new")]

    class Instance:
        async def fetch(self, path, headers):
            assert path.endswith("?name=a%2Fb%20%26")
            return responses.pop(0)

    clock = ManualClock()
    digests = AdapterDigests(clock)
    found = []
    for _ in range(4):
        found.append(await digests.find(Instance(), "a/b &", {}, 30))
        clock.advance(3)
    assert found == [None, b"old", b"old", b"new"]
