"""Chooses what to test, and turns the router's answers into the rows of the results. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from kvferry.common.protocol.links import format_rate
from kvferry.common.protocol.sketches import Outcome, combine_verdicts
from kvferry.common.values import format_count
from kvferry.proto import admin_pb2 as pb
from kvferry.proto.codec.coverage import decode_coverage, encode_coverage
from kvferry.router.admin.direct_savings import suggest_direct_path
from kvferry.router.audit.logprobs import MAX_DIFFERENCE

RIGHT = "right"
WRONG = "wrong"
SLOW = "slow"
NOT_TESTED = "not tested"
OFF = "off"
SKIPPED = "skipped"
NOTES = (OFF, SKIPPED)
"""The outcomes of rows that neither pass nor fail: a feature that is off, and a route that the fleet does not have."""

MAX_PAIRS = 16
"""A fleet with more pairs is sampled."""

_MAX_PROMPT_TOKENS = 32768
_OUTPUT_ROOM = 8
_DEFAULT_CHUNK_TOKENS = 256  # That of the reference engine, which does not report its setting.
# Smaller transfers measure latency, not rate.
_MIN_RATE_BYTES = 32 << 20
_MIN_PORT_FRACTION = 0.1
_MAX_ADDED_SECONDS = 0.5
_MAX_ADDED_FRACTION = 0.5


class Endpoint(NamedTuple):
    """A data-parallel engine of an instance."""

    name: str
    dp_rank: int = 0

    def __str__(self) -> str:
        return f"{self.name} (DP rank {self.dp_rank})" if self.dp_rank else self.name


@dataclass(frozen=True, slots=True)
class Row:
    """One check on one route. ``finding`` has the fields of an AuditFinding, and ``coverage`` of an AuditCoverage."""

    check: str
    route: str
    outcome: str
    detail: str
    num_prompts: int = 0
    max_error: float = 0.0
    finding: Mapping[str, object] = field(default_factory=dict)
    coverage: Mapping[str, object] = field(default_factory=dict)


def has_passed(rows: Sequence[Row]) -> bool:
    return {row.outcome for row in rows if row.outcome not in NOTES} == {RIGHT}


def summarize(rows: Sequence[Row]) -> str:
    """Return the last line of a run."""
    counts = Counter(row.outcome for row in rows)
    listed = [f"{counts[each]} {each}" for each in (RIGHT, WRONG, SLOW, NOT_TESTED, SKIPPED, OFF) if counts[each]]
    checks = {row.check for row in rows if row.outcome not in NOTES}
    if not checks:
        return "Not passed: nothing was checked, because the fleet has no route for the selected checks."
    caveat = " Only speed was checked, not the KV." if checks == {"speed"} else ""
    return f"{'Passed' if has_passed(rows) else 'Not passed'}: {', '.join(listed)}.{caveat}"


def list_features_off(instances: Iterable[pb.Instance]) -> list[Row]:
    """Return a row for each feature that is off, with all instances that have the same reason."""
    names: dict[str, list[str]] = {}
    for instance in instances:
        for each in instance.features_off:
            detail = f"{each.feature}{'' if each.expected else ' (unexpected)'}, because {each.reason}"
            names.setdefault(detail, []).append(instance.name)
    return [Row("feature", ", ".join(names[detail]), OFF, detail) for detail in sorted(names)]


def choose_pairs(engines: Mapping[str, pb.EngineDescription]) -> list[tuple[Endpoint, Endpoint]]:
    """Return all pairs of a small fleet. For a large one, return few pairs that together have every endpoint."""
    endpoints = {name: [Endpoint(name, rank) for rank in range(each.num_dp_ranks)] for name, each in engines.items()}
    pairs = [
        (prefill, decode)
        for name, engine in engines.items()
        for prefill in endpoints[name]
        for partner in engine.partners
        for decode in endpoints.get(partner, ())
    ]
    if len(pairs) <= MAX_PAIRS:
        return pairs
    chosen = []
    uses = (Counter[Endpoint](), Counter[Endpoint]())
    for side in (0, 1):
        options: dict[Endpoint, list[tuple[Endpoint, Endpoint]]] = {}
        for pair in pairs:
            options.setdefault(pair[side], []).append(pair)
        for endpoint in (each for each in options if not uses[side][each]):
            chosen.append(pair := min(options[endpoint], key=lambda each: uses[0][each[0]] + uses[1][each[1]]))
            uses[0][pair[0]] += 1
            uses[1][pair[1]] += 1
    return chosen


def choose_lengths(engines: Sequence[pb.EngineDescription], *, is_sampled: bool) -> list[int]:
    """Return prompt lengths around the block boundaries of a pair, and around the end of the prefill's first chunk.

    The longest has a second chunk of many tokens, because an engine computes a single token as it does in a decode step.
    """
    block = max(each.block_tokens for each in engines)
    chunk = engines[0].chunk_tokens or _DEFAULT_CHUNK_TOKENS
    limit = find_max_length(engines)
    lengths = [2 * block + 1] if is_sampled else [block + 1, 2 * block - 1, 2 * block, chunk, chunk + 1]
    lengths.append(chunk + block + 1)
    return sorted({min(each, limit) for each in lengths})


def find_max_length(engines: Sequence[pb.EngineDescription]) -> int:
    return min(_MAX_PROMPT_TOKENS, *(each.max_tokens - _OUTPUT_ROOM for each in engines))


def was_loaded(answer: pb.AuditPromptResponse, name: str, source: str) -> bool:
    """Return whether an instance took KV from ``source``. A prompt that it recomputed would pass any audit."""
    return any(each.instance == name and each.source == source and each.num_loaded_tokens for each in answer.origins)


def judge_route(check: str, route: str, answers: Sequence[pb.AuditPromptResponse], missed: str = "") -> Row:
    """Combine the audits of a route's prompts. ``missed`` says why some KV did not take the route, if it did not."""
    max_error = max((each.max_error for each in answers), default=0.0)
    verdict = combine_verdicts([decode_coverage(each.coverage, Outcome(each.outcome)) for each in answers])
    coverage = _list_fields(encode_coverage(verdict)) | {"not_compared": list(verdict.skipped)}
    if wrong := next((each for each in answers if each.outcome == "wrong"), None):
        return Row(check, route, WRONG, wrong.reason, len(answers), max_error, _list_fields(wrong.finding), coverage)
    if unsupported := next((each for each in answers if each.is_unsupported), None):
        return Row(check, route, SKIPPED, unsupported.reason)
    if why := next((each.reason for each in answers if each.outcome != "right"), missed):
        if "timed out" in why:
            why = f"{why.rstrip('.')}. If the engines are slow, retry at a lower load, and check the router's --stall-timeout."
        return Row(check, route, NOT_TESTED, why, len(answers), max_error)
    paths = "".join(f", over {path}" for path in sorted({each.path for each in answers} - {""}))
    count = format_count(len(answers), "prompt")
    detail = f"{count}{paths}; {verdict.describe_coverage()}"
    return Row(check, route, RIGHT, detail, len(answers), max_error, coverage=coverage)


def judge_outputs(check: str, route: str, answers: Sequence[pb.AuditPromptResponse], missed: str = "") -> Row:
    """As :func:`judge_route`, for the reference engine. Its errors are differences of log probabilities, and name no page."""
    row = judge_route(check, route, answers, missed)
    if row.outcome != RIGHT:
        return replace(row, finding={})
    prompts, _, coverage = row.detail.partition("; ")
    compared = f"log probabilities within {MAX_DIFFERENCE} of a recomputation"
    return replace(row, detail=f"{prompts}; {compared}; {coverage}")


def _list_fields(message: pb.AuditFinding | pb.AuditCoverage) -> dict[str, object]:
    return {each.name: getattr(message, each.name) for each in message.DESCRIPTOR.fields}


def judge_speed(
    route: str, answers: Sequence[pb.AuditPromptResponse], port_rate: float, pair: tuple[pb.Instance, pb.Instance] | None = None
) -> Row:
    """Judge the hand-offs of a pair by the best of them, because live traffic slows some down.

    ``port_rate`` is that of the slower host's RDMA port, or 0 if one has none. With the prefill and decode instances as
    ``pair``, the row also says if a direct path would save much.
    """
    if not answers:
        return Row("speed", route, NOT_TESTED, "no hand-off was completed")
    reported = [each for each in answers if each.path and each.transfer_seconds > 0]
    if any(each.path in ("nixl", "rdma-direct") for each in reported):
        # With auto, a pair also tries staging now and then. That takes TCP if only the engines have NICs.
        reported = [each for each in reported if each.path != "tcp"]
    max_bytes = max((each.bytes for each in reported), default=0)
    large = [each for each in reported if 2 * each.bytes >= max_bytes]
    best = min(large or answers, key=lambda each: each.added_seconds)
    detail = f"adds {best.added_seconds * 1e3:.1f} ms to the first token"
    problem = ""
    if best.added_seconds > max(_MAX_ADDED_SECONDS, _MAX_ADDED_FRACTION * best.seconds):
        problem = "that is more than half of the request's time"
    if large:
        rate = max(each.bytes / each.transfer_seconds for each in large)
        detail += f", {best.bytes / (1 << 20):.1f} MiB at {format_rate(rate)} over {best.path}"
        if port_rate and best.path != "shm":
            detail += f", {rate / port_rate:.0%} of the port's rate"
            if max_bytes >= _MIN_RATE_BYTES and rate < _MIN_PORT_FRACTION * port_rate:
                problem = "run kvferry links to find the slow rail"
        if pair is not None:
            rank_bytes = best.bytes / max(1, *(each.num_ranks for each in pair))
            if suggestion := suggest_direct_path(*pair, best.path, rank_bytes, best.bytes / rate if rate else 0.0):
                detail += f"; {suggestion}"
    else:
        detail += "; kvferry's sidecars reported no transfer, so its path and rate are unknown"
    if port_rate and any(each.path == "tcp" for each in reported):
        problem = "it uses TCP although both hosts have an active RDMA port; run kvferry doctor there"
    return Row("speed", route, SLOW if problem else RIGHT, f"{detail}; {problem}" if problem else detail, len(answers))
