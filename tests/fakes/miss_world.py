"""Generates traffic with planted cache misses, and sends it to simulated engines through the router's miss tracker.

The engines render and tokenize each prompt, and cache blocks of tokens. The oracle knows only those tokens, the engines' own
records and what was planted. The tracker sees only the request's bytes and the counts in the response.
"""

import json
import math
import random
from collections import Counter, OrderedDict
from dataclasses import dataclass, field, replace
from types import SimpleNamespace

from kvferry.clock import ManualClock
from kvferry.common.metrics import Metrics
from kvferry.router.backends.proxy.miss_tracking import MissLedger, MissTracker
from kvferry.router.fleet.engine_cache import EngineCache
from kvferry.router.misses.prompts import split
from kvferry.router.payloads import bodies
from kvferry.router.request.outputs import OutputProgress
from kvferry.router.request.position import Position
from kvferry.router.request.stats import RequestStats
from tests.support.prefixes import count_common

CHAT = "/v1/chat/completions"
MESSAGES = "/v1/messages"
RESPONSES = "/v1/responses"
TEXT = "/v1/completions"
EDITS = ("tools_changed", "system_changed", "message_changed", "history_truncated")
VARIATIONS = ("adapter_changed", "options_changed", "other_tenant")
FAULTS = ("routed_elsewhere", "evicted", "cache_reset", "weights_changed", "cache_off", "reasoning_dropped", "no_state")


@dataclass(frozen=True)
class Chat:
    """``turns`` are (role, text, reasoning)."""

    path: str
    tenant: str
    tools: tuple[str, ...]
    system: str
    turns: tuple[tuple[str, str, str], ...]
    adapter: str = ""
    effort: str = ""
    engine: int = 0
    needs_logprobs: bool = False

    def render(self, *, has_tools_first):
        """Return the tokens. As with Qwen3, reasoning is rendered only since the last user message."""
        last_user = max(index for index, (role, _, _) in enumerate(self.turns) if role == "user")
        head = [f"<tools> {' '.join(self.tools)}", f"<system> {self.system}"][:: 1 if has_tools_first else -1]
        turns = [
            f"<{role}> {thought * (index > last_user)} {text} <end>" for index, (role, text, thought) in enumerate(self.turns)
        ]
        return " ".join([self.effort, *head, *turns, "<assistant>" * (self.path != TEXT)]).split()

    def to_body(self, *, has_tools_first):
        body = {"model": self.adapter or "base", "cache_salt": self.tenant}
        body |= {"prompt_logprobs": 1} if self.needs_logprobs else {}
        if self.path == TEXT:
            return body | {"prompt": " ".join(self.render(has_tools_first=has_tools_first))}
        messages = [{"role": role, "content": text} | ({"reasoning": why} if why else {}) for role, text, why in self.turns]
        body |= {"tools": [{"description": each} for each in self.tools]}
        body |= {"chat_template_kwargs": {"effort": self.effort}} if self.effort else {}
        if self.path == CHAT:
            return body | {"messages": [{"role": "system", "content": self.system}, *messages]}
        if self.path == RESPONSES:
            return body | {"instructions": self.system, "input": messages}
        messages[-1]["content"] = [{"type": "text", "text": self.turns[-1][1], "cache_control": {"type": "ephemeral"}}]
        return body | {"system": self.system, "messages": messages}


def create_monitor(name, block_tokens, num_blocks, **attributes):
    """Return what the tracker reads of an instance's monitor."""
    cache = EngineCache()
    cache.models = ("base",)
    cache.block_tokens = block_tokens
    cache.num_blocks = num_blocks
    monitor = SimpleNamespace(instance=SimpleNamespace(name=name, label=name, models=("base", "tuned")), cache=cache)
    monitor.adapters = ["tuned"]
    monitor.rank_loads = [0]
    monitor.weights = "v0"
    monitor.restarted_at = -math.inf
    monitor.is_leaving = False
    monitor.store = monitor.mirror = monitor.reports_hits = None
    monitor.host_pool = None
    monitor.hit_tokens = 0
    monitor.num_computed = 0
    monitor.has_states = False
    monitor.has_prefix_cache = True
    vars(monitor).update(attributes)
    return monitor


class Tracking:
    """A router's miss tracking, without the router."""

    def __init__(self):
        self.clock = ManualClock()
        self.metrics = Metrics()
        self.flushes = True
        self.ledger = MissLedger(clock=self.clock, metrics=self.metrics, channels=None, registry=None, spawn=None)

    def dispatch(self, path, raw, monitor, *, drops_billing=False, rank=None):
        """Return a function that takes the engine's counts and response, and returns the request's misses."""
        self.clock.advance(2)
        self.ledger.in_service[monitor.instance.label] = monitor
        body = bodies.read(bytearray(raw))
        run = SimpleNamespace(position=Position(None, lambda: 0.0), progress=OutputProgress(0.0), stats=RequestStats())
        prompt = split(body, bodies.encode_messages(body), self.ledger.seed, drops_billing)
        tracker = MissTracker(self.ledger, run, path, body, prompt, str(body.get("cache_salt", "")))
        tracker.dispatch(body.get("model", "base"), monitor, monitor.instance.label, rank)

        def finish(num_tokens, num_cached, response=None):
            run.stats.prompt_tokens = num_tokens
            run.stats.cached_tokens = num_cached
            tracker.annotate({} if response is None else response)
            tracker.finish()
            if self.flushes:
                self.ledger.flush()
            return run.stats.misses

        return finish


class Engine:
    """An LRU cache of blocks. With ``has_states``, a hit can end only where an earlier prompt had its last whole block."""

    def __init__(self, name, block_tokens, num_blocks, *, has_states):
        self.blocks = OrderedDict()
        self.states = set()
        self.monitor = create_monitor(name, block_tokens, num_blocks, has_states=has_states)

    def compute(self, scope, tokens):
        size = self.monitor.cache.block_tokens
        key = hash(scope)
        keys = [key := hash((key, *tokens[end - size : end])) for end in range(size, len(tokens) + 1, size)]
        usable = keys[: (len(tokens) - 1) // size]
        num_hits = next((index for index, each in enumerate(usable) if each not in self.blocks), len(usable))
        while self.monitor.has_states and num_hits and usable[num_hits - 1] not in self.states:
            num_hits -= 1
        self.states.update(usable[-1:], keys[-1:])
        for each in reversed(keys):
            self.blocks[each] = None
            self.blocks.move_to_end(each)
        while len(self.blocks) > self.monitor.cache.num_blocks:
            self.blocks.popitem(last=False)
        return num_hits * size


@dataclass
class Result:
    """``expected`` has the tokens that the oracle gives each cause."""

    planted: str
    chat: Chat
    misses: tuple
    num_missed: int
    expected: Counter = field(default_factory=Counter)


class World:
    """One seed's engines and router. Each scenario starts a conversation, and plants one cause in its next turn."""

    def __init__(self, seed, *, hides_other_tenants=False):
        self._rng = rng = random.Random(seed)
        self._hides_other_tenants = hides_other_tenants
        self.block_tokens = rng.choice((1, 16, 16, 64))
        self._has_states = rng.random() < 0.25
        # The larger bodies are not parsed.
        self._has_tools_first = rng.random() < 0.5
        self._scale = rng.choice((1, 1, 6))
        self._num_tokens = 6000 * self._scale
        shape = self.block_tokens, self._num_tokens // self.block_tokens
        self._engines = [Engine(name, *shape, has_states=self._has_states) for name in "ab"]
        self._words = ["".join(rng.choices('abcdefghé語",}', k=2 + index // 400)) for index in range(2000)]
        self.tracking = Tracking()

    def run(self, num_scenarios, causes=("new_content", *EDITS, *VARIATIONS, *FAULTS)):
        causes = [each for each in causes if each != "no_state" or self._has_states]
        return [result for _ in range(num_scenarios) for result in self._plant(self._rng.choice(causes))]

    def _write(self, min_tokens, max_tokens):
        """Return words, whose mean length differs from one text to the next, as between prose and code."""
        words = self._words[(start := self._rng.randrange(1000)) : start + 1000]
        return " ".join(self._rng.choices(words, k=self._scale * self._rng.randint(min_tokens, max_tokens)))

    def _extend(self, chat, role="user", *, reasons=False):
        reply = "assistant", self._write(30, 60), self._write(150, 200) if reasons else ""
        return replace(chat, turns=(*chat.turns, reply, (role, self._write(30, 120), "")))

    def _plant(self, cause):
        rng = self._rng
        is_structured = cause in (*EDITS, "options_changed", "reasoning_dropped")
        path = rng.choice((CHAT, MESSAGES, RESPONSES, *[TEXT] * (not is_structured and cause not in VARIATIONS)))
        tools = tuple(self._write(30, 60) for _ in range(rng.randint(2 * (cause == "tools_changed"), 3)))
        chat = Chat(path, f"t{rng.getrandbits(64)}", tools, self._write(100, 300), (("user", self._write(40, 200), ""),))
        earlier = None
        for _ in range(rng.randint(3, 4)):
            if earlier:
                chat = self._extend(chat, *["tool"] * (cause == "reasoning_dropped"), reasons=cause == "reasoning_dropped")
            yield self._send("new_content", chat, earlier, is_hidden=cause == "other_tenant" and self._hides_other_tenants)
            earlier = chat
        yield self._send(cause, self._apply(cause, self._extend(chat)), earlier)

    def _apply(self, cause, chat):
        """Return the next turn, after planting a cause in it or in the engines."""
        rng = self._rng
        engine = self._engines[0]
        turns = list(chat.turns)
        match cause:
            case "tools_changed":
                return replace(chat, tools=rng.choice((chat.tools[::-1], chat.tools[1:], (self._write(30, 60), *chat.tools))))
            case "system_changed":
                words = chat.system.split()
                words[rng.choice((0, len(words) // 2, -1))] = f"{rng.random():.6f}"
                return replace(chat, system=" ".join(words))
            case "message_changed":
                role, text, _ = turns[index := rng.randrange(2)]
                turns[index] = role, f"{rng.random():.6f} {text}", ""
                return replace(chat, turns=tuple(turns))
            case "history_truncated":
                return replace(chat, turns=tuple(turns[2:]))
            case "no_state":
                return replace(chat, turns=(("user", self._write(40, 200), ""),))
            case "evicted":
                filler = " ".join(rng.choices(self._words, k=self._num_tokens - rng.choice((0, 300))))
                self._send("new_content", Chat(TEXT, "filler", (), "", (("user", filler, ""),)), None)
            case "cache_reset":
                engine.blocks.clear()
                engine.monitor.restarted_at = self.tracking.clock.now() + 1
            case "weights_changed":
                engine.blocks.clear()
                engine.monitor.weights = f"v{rng.random()}"
        changes = {
            "adapter_changed": {"adapter": "tuned"},
            "options_changed": {"effort": "high"},
            "other_tenant": {"tenant": f"{chat.tenant}-other"},
            "routed_elsewhere": {"engine": 1},
            "cache_off": {"needs_logprobs": True},
        }
        return replace(chat, **changes.get(cause, {}))

    def _send(self, planted, chat, earlier, *, is_hidden=False):
        engine = self._engines[chat.engine]
        tokens = chat.render(has_tools_first=self._has_tools_first)
        num_cached = engine.compute((chat.tenant, chat.adapter), tokens) * (not chat.needs_logprobs)
        if is_hidden:  # The engine is as busy, but the router has not seen the prompt.
            chat = replace(chat, system=f"other {chat.system}", tools=("other", *chat.tools))
        raw = json.dumps(chat.to_body(has_tools_first=self._has_tools_first), indent=self._rng.choice((None, 1))).encode()
        misses = self.tracking.dispatch(chat.path, raw, engine.monitor)(len(tokens), num_cached)
        result = Result(planted, chat, misses, len(tokens) - num_cached)
        if not is_hidden:
            result.expected = self._judge(planted, chat, earlier, num_cached)
        return result

    def _judge(self, planted, chat, earlier, num_cached):
        """Return the true causes. The previous response and the rest of a block count as new content."""
        tokens, before = (each.render(has_tools_first=self._has_tools_first) if each else [] for each in (chat, earlier))
        new = () if earlier is None else chat.turns[-2:] if planted != "no_state" else chat.turns
        num_old = len(tokens) - sum(len(f"{text} {why * (role != 'user')}".split()) + 2 for role, text, why in new) if new else 0
        num_shared = count_common(tokens, before) // self.block_tokens * self.block_tokens
        expected = Counter()
        if planted in (*EDITS, "reasoning_dropped", "options_changed"):
            expected["no_state" if planted in EDITS else planted] = max(0, num_shared - num_cached)
            expected[planted] += max(0, num_old - max(num_shared, num_cached))
        else:
            expected["no_state" if planted == "new_content" else planted] = max(0, num_shared - num_cached)
        expected["new_content"] = len(tokens) - num_cached - expected.total()
        return +expected
