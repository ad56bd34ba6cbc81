"""The kinds of pairs, and the requests and faults that a seed draws."""

import json
import random
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from kvferry.workers.sglang.features import ADAPTER
from tests.support.tiny_models import tiny_deepseek, tiny_gemma3, tiny_gpt_oss, tiny_llama, tiny_qwen3_5

MAX_OUTPUT_TOKENS = 40
CROWDING_TOKENS = 140
PREFILL, DECODE = SIDES = "prefill", "decode"
FREEZES = "freeze", "freeze after the pages"
OBSTACLES = "weights", "adapter", "context length", "withdrawal"
SEEDS_PER_PAIR = 50
NONE_OFF = dict.fromkeys(SIDES, frozenset())

_DECODE_CACHE = "--disaggregation-decode-enable-radix-cache"
_FP8 = "--kv-cache-dtype=fp8_e4m3"
_HOLDS_BACK = "--disaggregation-decode-first-token-stream=first_decode"
_INDEXER = '--json-model-override-args={"index_head_dim":128}'
_IN_ORDER = "--disable-overlap-schedule"
_STATES = f"--page-size=1 {_IN_ORDER} --max-mamba-cache-size=32"
# SGLang refuses torch_native for gpt-oss. The symbolic model calls no attention backend.
_WINDOW_STAGES = f"--page-size=1 {_IN_ORDER} --swa-full-tokens-ratio=0.8 --attention-backend=intel_amx"


def _write_deepseek(directory):
    """SGLang needs these fields on a CPU."""
    path = tiny_deepseek(directory) / "config.json"
    config = json.loads(path.read_text())
    config["rope_parameters"] |= {"rope_type": "yarn", "factor": 1.0, "original_max_position_embeddings": 1024}
    path.write_text(json.dumps(config | {"moe_layer_freq": 1}))
    return directory


class Family(NamedTuple):
    """A model, the flags of both instances and of each, their device path, and whether prefill has a HiCache store."""

    write_model: Callable
    both: str
    prefill: str = ""
    decode: str = ""
    device_path: str = "staged"
    has_store: bool = False


FAMILIES = {
    "plain": Family(tiny_llama, "", decode=_DECODE_CACHE),
    "stages": Family(tiny_llama, _IN_ORDER, "--pp-size=3", "--pp-size=2"),
    "stored": Family(tiny_llama, "", decode=_DECODE_CACHE, has_store=True),
    "stored_buffers": Family(tiny_llama, "", "--hicache-host-memory-mode=buffer_only", _HOLDS_BACK, has_store=True),
    "stored_windows": Family(partial(tiny_gemma3, window=40), "--swa-full-tokens-ratio=0.8", device_path="nixl", has_store=True),
    "optimistic": Family(tiny_llama, "", "--optimistic-prefill-attempts=1", _DECODE_CACHE, has_store=True),
    "replicas": Family(tiny_llama, _FP8, f"--tp-size=2 --attn-cp-size=2 {_IN_ORDER}"),
    "windows": Family(partial(tiny_gemma3, window=40), "--swa-full-tokens-ratio=0.8", "--tp-size=2", _DECODE_CACHE),
    "states": Family(tiny_qwen3_5, _STATES, "--pp-size=2", "--tp-size=2"),
    "overlapped_states": Family(tiny_qwen3_5, "--disable-radix-cache --max-mamba-cache-size=32"),
    "sparse": Family(_write_deepseek, f"{_INDEXER} --dtype=bfloat16 --page-size=64 --max-total-tokens=2048"),
    "stages_without_kv": Family(tiny_qwen3_5, _STATES, "--pp-size=4", "--pp-size=2"),
    "stored_stages": Family(tiny_qwen3_5, _STATES, "--pp-size=2 --tp-size=2", has_store=True),
    "stored_replicas": Family(tiny_llama, _FP8, f"--tp-size=2 --attn-cp-size=2 {_IN_ORDER}", has_store=True),
    "direct": Family(partial(tiny_gemma3, window=40), "--swa-full-tokens-ratio=0.8", decode=_DECODE_CACHE, device_path="nixl"),
    "direct_states": Family(tiny_qwen3_5, _STATES, "--pp-size=2", device_path="nixl"),
    "direct_stages": Family(tiny_qwen3_5, _STATES, "--tp-size=2", "--pp-size=2 --tp-size=2", device_path="nixl"),
    "window_stages": Family(tiny_gpt_oss, _WINDOW_STAGES, "--pp-size=3", "--pp-size=2", device_path="nixl"),
}


class Move(NamedTuple):
    """After ``num_tokens``, a copy of a request takes its KV with a trail that lacks ``num_behind``. The original may go on.

    ``obstacle`` is one of ``OBSTACLES`` if the copy must fail.
    """

    num_tokens: int
    num_behind: int
    aborts_original: bool
    obstacle: str | None = None


class Request(NamedTuple):
    """``arrivals`` has the tick at which each side receives it, and ``aborts`` that of a side's abort. A side may be missing.

    The decode instance gets new weights once the request has ``update_after`` tokens.
    """

    prompt: tuple
    num_tokens: int
    arrivals: dict
    aborts: dict
    move: Move | None = None
    update_after: int | None = None


class Plan(NamedTuple):
    """``events`` has the ticks of operations, each with its side. A side takes a step in a tick with the chance in ``speeds``."""

    seed: int
    versions: dict
    speeds: dict
    requests: list
    events: list


def add_stalled_request(plan):
    """Return a plan in which a request arrives with each freeze, and is aborted shortly before the thaw."""
    ticks = [tick for tick, operation, _ in plan.events if operation in (*FREEZES, "thaw")]
    if not ticks:
        return plan
    prompt = tuple(random.Random(plan.seed).choices(range(256), k=50))
    return plan._replace(requests=[*plan.requests, Request(prompt, 5, dict.fromkeys(SIDES, ticks[0]), {DECODE: ticks[1] - 4})])


def draw_features_off(family, seed):
    """Return the features that each side runs without. Consecutive seeds share them, because a pair takes long to start.

    The first seeds have all features, so that tests can count on each.
    """
    rng = random.Random(f"{family} {seed // SEEDS_PER_PAIR}")
    if seed < SEEDS_PER_PAIR or rng.random() < 0.5:
        return NONE_OFF
    off = {}
    for side in SIDES:
        chance = rng.choice([0.2, 0.5, 1])
        off[side] = frozenset(feature.name.value for feature in ADAPTER.features if rng.random() < chance)
    return off


def draw_plan(seed):
    rng = random.Random(seed)
    has_aborts, has_losses, has_pauses, has_flushes = (rng.random() < chance for chance in (0.5, 0.2, 0.3, 0.3))
    num_ticks = rng.choice([1, 10, 60])
    stems = [rng.choices(range(256), k=260) for _ in range(2)]
    requests = []
    for _ in range(rng.randint(1, 10)):
        length = max(1, rng.choice([0, 16, 16, 32, 48, 64, 128, 192, 256]) + rng.choice([-1, 0, 0, 1, 3]))
        num_shared = rng.choice([0, length, length, rng.randint(0, length)])
        prompt = (*rng.choice(stems)[:num_shared], *rng.choices(range(256), k=length - num_shared))
        start = rng.randrange(num_ticks)
        arrivals = {side: start + rng.choice([0, 0, 1, 15]) for side in SIDES}
        if has_losses and rng.random() < 0.3:
            del arrivals[rng.choice(SIDES)]
        side = rng.choice(list(arrivals))
        aborts = {side: arrivals[side] + rng.choice([0, 1, 2, 3, 5, 8, 13, 21])} if has_aborts and rng.random() < 0.5 else {}
        requests.append(Request(prompt, rng.choice([1, 2, 5, 18, MAX_OUTPUT_TOKENS]), arrivals, aborts))
    events = [(rng.randrange(num_ticks + 20), "flush", rng.choice(SIDES)) for _ in range(2 * has_flushes)]
    if has_pauses:
        start = rng.randrange(num_ticks + 10)
        side = rng.choice(SIDES)
        events += [(start, "pause", side), (start + rng.randint(1, 20), "continue", side)]
    if rng.random() < 0.1:
        events.append((rng.randrange(num_ticks + 10), "restart", rng.choice(SIDES)))
    versions = {PREFILL: "1", DECODE: "2" if rng.random() < 0.15 else "1"}
    speeds = {side: rng.choice([0.3, 1, 1]) for side in SIDES}
    if rng.random() < 0.4:
        start = rng.randrange(num_ticks)
        events += [(start, rng.choice(FREEZES), DECODE), (start + rng.choice([5, 40, 80]), "thaw", DECODE)]
    movable = [index for index, each in enumerate(requests) if each.num_tokens > 5 and len(each.prompt) < 100]
    for index in movable[:2]:  # The copies run on the same instance, which must have room for them.
        move = Move(rng.randint(2, 17), rng.choice([0, 0, 1]), rng.random() < 0.5)
        if move.num_tokens % 4 == 0:  # The first token is streamed before the request's first step.
            move = move._replace(num_tokens=1, num_behind=0)
        requests[index] = requests[index]._replace(move=move)
    for index in movable[:2]:
        if rng.random() < 0.4:
            move = requests[index].move._replace(obstacle=rng.choice(OBSTACLES))
            requests[index] = requests[index]._replace(move=move)
    if rng.random() < 0.25:
        longest = max(range(len(requests)), key=lambda index: requests[index].num_tokens)
        requests[longest] = requests[longest]._replace(update_after=rng.randint(1, 15))
    if rng.random() < 0.2:  # These fit into most families' memory, but their outputs do not, so decode retracts some.
        prompts = [tuple(rng.choices(range(256), k=CROWDING_TOKENS)) for _ in range(5)]
        requests += [Request(prompt, MAX_OUTPUT_TOKENS, dict.fromkeys(SIDES, 0), {}) for prompt in prompts]
    return Plan(seed, versions, speeds, requests, events)
