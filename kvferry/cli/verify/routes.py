"""Makes KV take each route, and confirms that it did."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from functools import partial
from typing import NamedTuple

from kvferry.cli.verify.continuations import plan_continuations
from kvferry.cli.verify.jobs import Job
from kvferry.cli.verify.results import (
    MAX_PAIRS,
    NOT_TESTED,
    SKIPPED,
    Endpoint,
    Row,
    choose_lengths,
    choose_pairs,
    find_max_length,
    judge_outputs,
    judge_route,
    judge_speed,
    was_loaded,
)
from kvferry.cli.verify.session import MAX_LOOKAHEAD_TOKENS, Session
from kvferry.config.verify import Check
from kvferry.kvstore.objects.runs import RUN_BLOCKS
from kvferry.proto import admin_pb2 as pb

NUM_LOAD_PROMPTS = 9

_MIN_SGLANG_HIT_TOKENS = 320  # HiCache does not fetch fewer than 256 by default.
_OBJECT_TOKENS = 4096  # A sidecar reads objects only if that is faster than computing them.
_MAX_PEERS = 4
_NUM_ABORTS = NUM_LOAD_PROMPTS // 3
_MAX_ABORT_SECONDS = 0.2
_MAX_LOAD_TAIL_TOKENS = 64  # Engines on CPUs have large blocks, and compute slowly.
_ABSENT_TIERS = {
    Check.DISK: "none reads from a disk tier",
    Check.OBJECT: "none reads from an object tier",
    Check.PEER: "no two stores serve the same model",
}
_RECOMPUTED = "the KV did not arrive, so the prompt was recomputed; the decode instance's log names the cause"
_NOT_READ = (
    "the instance computed the prompt instead, as it does if that is faster or the blocks are corrupt; see its sidecar's log"
)
_NEEDS_AUDIT = "store hits, turns, moves and failovers are checked only on vLLM and SGLang"
_OTHER_KEYS = "their stores share no blocks, because their weights, block sizes or KV formats differ"


class _Attempt(NamedTuple):
    """A try to read a stored prompt. No call reports when a window or state is uploaded, so that gets ``upload_seconds``."""

    min_tokens: int
    upload_seconds: float


_ATTEMPTS = (_Attempt(1, 0.3), _Attempt(512, 2.0), _Attempt(_OBJECT_TOKENS, 10.0))


def plan_jobs(session: Session) -> list[Job]:
    """Return a job for each route of the fleet."""
    pairs = choose_pairs(session.engines)
    jobs = []
    is_sampled = max(len(pairs), sum(len(each.partners) for each in session.engines.values())) > MAX_PAIRS
    for pair in pairs:
        route = f"{pair[0]} → {pair[1]}"
        lengths = choose_lengths([session.engines[each.name] for each in pair], is_sampled=is_sampled)
        jobs.append(Job(Check.HANDOFF, route, partial(_check_pair, session, route, pair, lengths), len(lengths) + 1))
    jobs += _plan_store_jobs(session, dict(pairs))
    pairs = [*pairs, *_list_plain_routes(session)]
    jobs += plan_continuations(session, [pair for pair in pairs if not session.is_reference(pair[0].name)])
    groups: dict[tuple[str, bool, bool], list[tuple[Endpoint, Endpoint]]] = {}
    for prefill, decode in pairs:
        kind = session.instances[decode.name].model, session.is_reference(decode.name), session.serves_alone(decode.name)
        groups.setdefault(kind, []).append((prefill, decode))
    for (model, *_), serving in groups.items():
        jobs.append(Job(Check.LOAD, model, partial(_check_load, session, model, serving), NUM_LOAD_PROMPTS + _NUM_ABORTS))
    return jobs


def _list_plain_routes(session: Session) -> Iterator[tuple[Endpoint, Endpoint]]:
    """Yield each rank of a plain SGLang server as a pair with itself."""
    for name in filter(session.serves_alone, session.engines):
        for rank in range(session.engines[name].num_dp_ranks):
            yield Endpoint(name, rank), Endpoint(name, rank)


def list_unplanned(session: Session, jobs: Sequence[Job]) -> list[Row]:
    """Return rows for the checks that the fleet's engines or tiers do not allow."""
    num_reference = sum(map(session.is_reference, session.engines))
    rows = list_absent_tiers(jobs) if num_reference < len(session.engines) else []
    if num_reference:
        rows.append(Row("others", "reference engine", SKIPPED, _NEEDS_AUDIT))
    return rows


def list_absent_tiers(jobs: Sequence[Job]) -> list[Row]:
    """Return a row for each tier from which no job reads, so that a setting without effect does not go unnoticed."""
    planned = {job.check for job in jobs}
    reasons = _ABSENT_TIERS if Check.MEMORY in planned else {Check.MEMORY: "none reads from a store, so no tier is checked"}
    return [Row(check.value, "all instances", SKIPPED, why) for check, why in reasons.items() if check not in planned]


def _plan_store_jobs(session: Session, partners: dict[Endpoint, Endpoint]) -> Iterator[Job]:
    stores = [name for name in session.engines if "host" in session.list_tiers(name) and not session.is_reference(name)]
    for index, name in enumerate(stores):
        instance = session.instances[name]
        tiers = session.list_tiers(name)
        if instance.engine == "sglang" and instance.role == "decode":  # It only writes to its store.
            continue
        reads = [(Check.MEMORY, Endpoint(name, rank)) for rank in range(session.engines[name].num_dp_ranks)]
        reads += [(check, Endpoint(name)) for check in (Check.DISK, Check.OBJECT) if check.value in tiers]
        for check, reader in reads:
            run = partial(_check_store, session, check, str(reader), reader, _add_partner(reader, partners))
            yield Job(check, str(reader), run, num_prompts=2 * len(_list_tails(check, instance)))
        if peers := _choose_peers(session, name, (*stores[index + 1 :], *stores[:index])):
            run = partial(_check_peers, session, peers, _add_partner(Endpoint(name), partners))
            yield Job(Check.PEER, f"{peers[0]} → {name}", run, num_prompts=2)


def _add_partner(reader: Endpoint, partners: dict[Endpoint, Endpoint]) -> list[Endpoint]:
    return [reader, partners[reader]] if reader in partners else [reader]


def _choose_peers(session: Session, reader: str, others: Sequence[str]) -> list[str]:
    """Return a few instances that can store a prompt for ``reader``, starting with the likeliest to have its block keys."""
    ours = session.instances[reader]

    def can_seed(name: str) -> bool:
        theirs = session.instances[name]
        return (theirs.model, theirs.engine) == (ours.model, ours.engine) and (theirs.engine, theirs.role) != ("sglang", "decode")

    def list_compatible(name: str) -> set[str]:
        return {name, *session.engines[name].partners}

    def rank(name: str) -> tuple[bool, bool, bool]:
        theirs = session.instances[name]
        has_other_blocks = theirs.block_tokens != ours.block_tokens
        return has_other_blocks, list_compatible(name).isdisjoint(list_compatible(reader)), theirs.role != ours.role

    return sorted(filter(can_seed, others), key=rank)[:_MAX_PEERS]


async def _check_pair(session: Session, route: str, pair: Sequence[Endpoint], lengths: Sequence[int]) -> list[Row]:
    engines = [session.engines[each.name] for each in pair]
    (prefill, decode) = pair
    model = session.instances[decode.name].model
    block = max(each.block_tokens for each in engines)
    prompts = [session.draw_tokens(prefill.name, length) for length in lengths]
    # Both instances have the start of this one, so only its end is handed off. It ends in the middle of a block, because
    # vLLM's decode instance recomputes the last token, and thus hides a wrong block that has only that one.
    extended = prompts[0] + session.draw_tokens(prefill.name, block + block // 2)
    limit = find_max_length(engines)
    prompts.append(extended[:limit])
    answers = [await session.audit(model, pair, prompt) for prompt in prompts]
    arrived = [each for each in answers if was_loaded(each, decode.name, "hand-off")]
    required = answers if len(extended) <= limit else answers[:-1]  # A shortened one may be cached entirely.
    missed = "" if all(each in arrived for each in required) else _RECOMPUTED
    port_rate = min(each.port_bytes_per_second for each in engines)
    instances = session.instances[prefill.name], session.instances[decode.name]
    judge = judge_outputs if session.is_reference(decode.name) else judge_route
    return [judge(Check.HANDOFF.value, route, answers, missed), judge_speed(route, arrived, port_rate, instances)]


def _list_tails(check: Check, instance: pb.Instance) -> tuple[int, ...]:
    """Return how far behind the stored blocks each request ends. Only the first must be a hit.

    If a connector shortens the second, the stored recurrent state is one token ahead and must not be used.
    """
    if instance.engine == "sglang":  # Its request extends the stored prompt, and is never shortened.
        return (MAX_LOOKAHEAD_TOKENS,)
    return (MAX_LOOKAHEAD_TOKENS, 1) if check is Check.MEMORY else (MAX_LOOKAHEAD_TOKENS,)


async def _check_peers(session: Session, peers: Sequence[str], route: Sequence[Endpoint]) -> list[Row]:
    """Read from the first of ``peers`` that has the reader's block keys."""
    for peer in peers:
        rows = await _check_store(session, Check.PEER, f"{peer} → {route[0]}", Endpoint(peer), route)
        if rows[0].detail != _OTHER_KEYS:
            return rows
    return [Row(Check.PEER.value, f"{', '.join(peers)} → {route[0]}", SKIPPED, _OTHER_KEYS)]


async def _check_store(session: Session, check: Check, label: str, writer: Endpoint, route: Sequence[Endpoint]) -> list[Row]:
    """Try longer prompts until one is read. A sidecar skips a read that saves little time, and gives up on a slow one."""
    rows: list[Row] = []
    for attempt in _ATTEMPTS:
        rows = await _read_stored(session, check, label, writer, route, attempt)
        if rows[0].detail != _NOT_READ:
            break
    return rows


async def _read_stored(
    session: Session, check: Check, label: str, writer: Endpoint, route: Sequence[Endpoint], attempt: _Attempt
) -> list[Row]:
    """Store a prompt, leave it only where ``check`` says, and read it with a similar request.

    That request is handed off if the reader has a partner, because connectors then shorten some prompts.
    """
    reader = route[0].name
    engines = [session.engines[each.name] for each in (writer, *route)]
    instance = session.instances[reader]
    block = max(each.block_tokens for each in engines[:2])
    min_tokens = _MIN_SGLANG_HIT_TOKENS if instance.engine == "sglang" else 2 * block
    wanted = max(_OBJECT_TOKENS, RUN_BLOCKS * block) if check is Check.OBJECT else max(min_tokens, attempt.min_tokens)
    stored_tail = max(MAX_LOOKAHEAD_TOKENS, block // 4)
    num_blocks = min(-(-wanted // block), (find_max_length(engines) - stored_tail - 1) // block)
    if num_blocks < (RUN_BLOCKS if check is Check.OBJECT else 1):
        return [Row(check.value, label, NOT_TESTED, "the model's context is too short for such a hit")]
    answers: list[pb.AuditPromptResponse] = []
    prompt: list[int] = []
    for tail in _list_tails(check, instance):
        stored = session.draw_tokens(reader, num_blocks * block + stored_tail)
        written = await session.audit(instance.model, [writer], stored, keeps_sketch=True)
        kept = written.kept if written.HasField("kept") else None
        if kept is None and written.outcome != "right":
            return [judge_route(check.value, label, [*answers, written])]
        if missed := await _isolate(session, check, writer.name, stored, num_blocks, attempt.upload_seconds):
            return [judge_route(check.value, label, answers, missed)]
        prompt = stored[: num_blocks * block + tail]
        if instance.engine == "sglang":  # With one token per page, it stores a recurrent state only at the prompt's very end.
            prompt = stored + session.draw_tokens(reader, 1)
        answers.append(await session.audit(instance.model, route, prompt, skips_cache=True, writer=kept))
    if was_loaded(answers[0], reader, "store"):
        return [judge_route(check.value, label, answers)]
    row = judge_route(check.value, label, answers, _NOT_READ)
    if row.detail == _NOT_READ and check is Check.PEER and await session.has_other_keys(reader, writer.name, prompt):
        return [Row(check.value, label, SKIPPED, _OTHER_KEYS)]
    return [row]


async def _isolate(
    session: Session, check: Check, name: str, tokens: Sequence[int], num_blocks: int, upload_seconds: float
) -> str:
    """Evict a prompt from the tiers that could serve it in place of the one under test. Return what went wrong, if anything."""
    model = session.instances[name].model
    has_objects = "object" in session.list_tiers(name)
    for tier in ["host"] + ["disk"] * (check is Check.DISK) + ["object"] * (check is Check.OBJECT):
        if not await session.wait_for_tier(name, tokens, tier):
            return f"the prompt did not reach the {tier} tier" + "; --disk-write back delays that" * (tier == "disk")
    if has_objects and check in (Check.DISK, Check.PEER) and num_blocks >= RUN_BLOCKS:
        await session.wait_for_tier(name, tokens, "object")  # An upload must not follow the eviction. There may be none.
    if has_objects and check is not Check.MEMORY:
        await asyncio.sleep(upload_seconds)
    if check in (Check.DISK, Check.OBJECT):
        await session.evict_whole(name, tokens, "host" if check is Check.DISK else "")
    if has_objects and check in (Check.DISK, Check.PEER):
        await session.evict_objects(model, tokens, name)
    return ""


async def _check_load(session: Session, model: str, pairs: Sequence[Sequence[Endpoint]]) -> list[Row]:
    """Send prompts with a common prefix at once, three to each pair in turn. Every third is first sent and aborted.

    The pairs are named, because the router would not hand off between instances that have both roles.
    """
    name = pairs[0][0].name
    engines = [each for other, each in session.engines.items() if session.instances[other].model == model]
    block = max(each.block_tokens for each in engines)
    limit = find_max_length(engines)
    common = session.draw_tokens(name, block)

    async def send(index: int) -> pb.AuditPromptResponse:
        length = block + session.random.randint(1, min(3 * block, _MAX_LOAD_TAIL_TOKENS))
        prompt = (common + session.draw_tokens(name, length))[:limit]
        pair = pairs[index // 3 % len(pairs)]
        if index % 3 == 0:
            await session.audit(model, pair, prompt, abort_after=session.random.uniform(0.001, _MAX_ABORT_SECONDS))
        return await session.audit(model, pair, prompt)

    answers = await asyncio.gather(*map(send, range(NUM_LOAD_PROMPTS)))
    has_handoffs = any(was_loaded(each, origin.instance, "hand-off") for each in answers for origin in each.origins[-1:])
    judge = judge_outputs if session.is_reference(name) else judge_route
    missed = "" if has_handoffs or session.serves_alone(name) else "no request was handed off"
    return [judge(Check.LOAD.value, model, answers, missed)]
