"""Checks the KV of generated tokens: in a conversation's second turn, after a move, and after a failover."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial

from kvferry.cli.verify.jobs import Job
from kvferry.cli.verify.results import NOT_TESTED, RIGHT, SKIPPED, Endpoint, Row, find_max_length, judge_route, was_loaded
from kvferry.cli.verify.session import Session
from kvferry.common.protocol.features import OptionalFeature
from kvferry.config.verify import Check
from kvferry.proto import admin_pb2 as pb

Pair = tuple[Endpoint, Endpoint]

_MIN_PROMPT_TOKENS = 32
_NUM_TOKENS_TO_BOUNDARY = 3  # The output soon completes a block, which a cache can then keep.
_NUM_ANSWER_TOKENS = 12
_NUM_QUESTION_TOKENS = 8
_MAX_STREAM_TOKENS = 2048  # The source must not finish during the move. The router ends the stream once it has continued.
_MAX_TEXT_FAILOVERS = 10  # Without a trail, only valid text can continue, which random tokens do not always give.
_UNSUITABLE_TEXT = ("failover was not possible", "continued from the prompt alone")
_NO_TRAILS = "it records no trails, without which no request can move; the row for the feature failover says why"
_MOVED_WITHOUT_KV = "the request moved, but its KV was computed again; the logs of both instances name the cause"


def plan_continuations(session: Session, pairs: Sequence[Pair]) -> Iterator[Job]:
    """Yield a turn, a move and a failover that start on each decode instance."""
    starts = _choose_starts(session, pairs)
    for check in (Check.TURN, Check.MOVE, Check.FAILOVER) if starts else ():
        arrivals = Counter[str]()
        for pair in starts:
            if check is Check.TURN:
                label = str(pair[0]) if pair[0] == pair[1] else f"{pair[0]} → {pair[1]}"
                yield Job(check, label, partial(_check_turn, session, label, pair), num_prompts=1)
            else:
                yield _plan_interruption(session, check, pair, arrivals)


def _choose_starts(session: Session, pairs: Sequence[Pair]) -> list[Pair]:
    """Return a pair for each decode instance. They spread over the prefill instances, and prefer ranks other than the first."""
    options: dict[str, list[Pair]] = {}
    for pair in pairs:
        options.setdefault(pair[1].name, []).append(pair)
    uses = Counter[str]()

    def rank(pair: Pair) -> tuple[bool, int, int]:
        prefill, decode = pair
        return not session.engines[prefill.name].has_trails, uses[prefill.name], -decode.dp_rank

    starts = []
    for candidates in options.values():
        starts.append(min(candidates, key=rank))
        uses[starts[-1][0].name] += 1
    return starts


def _plan_interruption(session: Session, check: Check, pair: Pair, arrivals: Counter[str]) -> Job:
    """Choose the destination with the fewest ``arrivals`` so far. A failover returns to its own instance if there is no other."""
    prefill, source = (each.name for each in pair)
    if obstacle := session.engines[source].resume_obstacle:
        return _plan_row(check, source, SKIPPED, obstacle)
    has_trails = session.engines[source].has_trails
    if check is Check.MOVE and not has_trails:
        is_fault = any(not each.expected for each in _list_off(session, source, OptionalFeature.FAILOVER))
        return _plan_row(check, source, NOT_TESTED if is_fault else SKIPPED, _NO_TRAILS)
    if has_trails and session.instances[source].engine == "sglang" and not session.engines[prefill].has_trails:
        return _plan_row(check, source, SKIPPED, "its prefill instances cannot continue a trail")
    decodes = {*session.engines[prefill].partners} & session.engines.keys()
    if session.instances[prefill].role == "both":
        decodes.add(prefill)
    if session.serves_alone(source):
        model = session.instances[source].model
        decodes.update(name for name in filter(session.serves_alone, session.engines) if session.instances[name].model == model)
    if check is Check.MOVE:
        decodes.discard(source)
    # Without a trail, a stream continues as a longer prompt, which any instance can sketch.
    able = [name for name in decodes if session.engines[name].has_trails or not has_trails]
    if not able:
        why = "it needs a destination with trails" if decodes else "there is no other decode instance"
        return _plan_row(check, source, SKIPPED, why)
    name = min(able, key=lambda each: (each == source, each == prefill, arrivals[each], each < source, each))
    arrivals[name] += 1
    destination = Endpoint(name, session.engines[name].num_dp_ranks - 1)
    label = f"{pair[1]} → {destination}"
    return Job(check, label, partial(_check_interruption, session, check, label, pair, destination), num_prompts=1)


def _plan_row(check: Check, route: str, outcome: str, why: str) -> Job:
    async def report() -> list[Row]:
        return [Row(check.value, route, outcome, why)]

    return Job(check, route, report)


def _list_off(session: Session, name: str, feature: OptionalFeature) -> list[pb.FeatureOff]:
    return [each for each in session.instances[name].features_off if each.feature == feature]


def _draw_prompt(session: Session, route: Sequence[Endpoint]) -> tuple[list[int], int]:
    """Return a prompt that ends just before a block boundary, and the number of tokens that may follow it."""
    engines = [session.engines[each.name] for each in route]
    block = max(each.block_tokens for each in engines)
    limit = find_max_length(engines)
    num_blocks = max(2, -(-_MIN_PROMPT_TOKENS // block))
    length = min(num_blocks * block - _NUM_TOKENS_TO_BOUNDARY, limit // 2)
    return session.draw_tokens(route[0].name, length), limit - length


async def _check_turn(session: Session, label: str, pair: Pair) -> list[Row]:
    """Send a prompt, and then the same with its answer and a new question."""
    model = session.instances[pair[1].name].model
    prompt, _ = _draw_prompt(session, pair)
    question = session.draw_tokens(pair[0].name, _NUM_QUESTION_TOKENS)
    answer = await session.audit(model, pair, prompt, max_output_tokens=_NUM_ANSWER_TOKENS, next_turn=question)
    row = judge_route(Check.TURN.value, label, [answer])
    if row.outcome != RIGHT:
        return [row]
    num_reused = max(map(_count_reused, answer.origins))
    if not num_reused:
        return [Row(row.check, label, SKIPPED, "neither instance reused KV of the first turn", row.num_prompts)]
    num_tokens = len(prompt) + len(answer.output_token_ids) + len(question)
    return [replace(row, detail=f"{num_reused} of {num_tokens} tokens reused, {row.detail}")]


def _count_reused(origin: pb.KvOrigin) -> int:
    return origin.num_cached_tokens + (origin.num_loaded_tokens if origin.source == "store" else 0)


async def _check_interruption(session: Session, check: Check, label: str, pair: Pair, destination: Endpoint) -> list[Row]:
    source = pair[1].name
    num_tries_left = 1 if session.engines[source].has_trails else _MAX_TEXT_FAILOVERS
    while True:
        prompt, num_free = _draw_prompt(session, (*pair, destination))
        answer = await session.audit(
            session.instances[source].model,
            pair,
            prompt,
            max_output_tokens=min(num_free, _MAX_STREAM_TOKENS),
            interruption=(check.value, destination),
        )
        num_tries_left -= 1
        if not num_tries_left or not any(each in answer.reason for each in _UNSUITABLE_TEXT):
            break
    has_moved_kv = was_loaded(answer, destination.name, "hand-off") and answer.origins[0].instance == source
    if answer.outcome == "right" and not session.engines[source].has_trails:
        row = judge_route(check.value, label, [answer])
        return [replace(row, detail=f"only for plain text, which needs no trail; {row.detail}")]
    if check is Check.FAILOVER or has_moved_kv or answer.outcome != "right":
        return [judge_route(check.value, label, [answer])]
    await session.refresh_features()
    limits = _list_off(session, source, OptionalFeature.MOVES_WITH_KV)
    limits += _list_off(session, destination.name, OptionalFeature.MOVES_WITH_KV)
    if not any(each.expected for each in limits):
        return [judge_route(check.value, label, [answer], _MOVED_WITHOUT_KV)]
    row = judge_route(check.value, label, [answer])
    return [replace(row, detail=f"KV computed again, {row.detail}")]
