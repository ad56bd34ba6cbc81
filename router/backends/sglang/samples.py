"""Divides a request with ``n`` above 1 into one request per sample, and joins their responses. Pure.

A disaggregated SGLang refuses parallel sampling, because the samples would share one bootstrap room.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from kvferry.errors import InvalidRequestError
from kvferry.router.payloads.bodies import is_batch, parse, write
from kvferry.router.payloads.sse import DONE, split_event, split_events

_MAX_SAMPLES = 128
_SEED_STRIDE = 0x9E3779B97F4A7C15  # SGLang's step between the seeds of a request's samples.


def split(path: str, body: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return the body of each sample, or just ``body`` if the engine is to judge it. Raises InvalidRequestError."""
    nested = body.get("sampling_params") if path == "/generate" else None
    groups: list[Any] = nested if isinstance(nested, list) else [nested] if path == "/generate" else [body]
    if not path.endswith(("/generate", "/completions")) or not groups or not all(isinstance(each, Mapping) for each in groups):
        return [body]
    n = groups[0].get("n")
    # In a beam search, n is the number of beams to return.
    if type(n) is not int or n < 2 or any(each.get("n") != n or each.get("beam_width") not in (None, 1) for each in groups):
        return [body]
    if n > _MAX_SAMPLES:
        why = "each sample is a request of its own"
        hint = "Divide the samples among several requests."
        raise InvalidRequestError(f"n: must be at most {_MAX_SAMPLES} with SGLang", why=why, hint=hint, field="n")
    common = {name: value for name, value in body.items() if name != "rid"}  # SGLang draws an ID for each sample too.
    if isinstance(salts := body.get("cache_salt"), tuple) and len(salts) == 1 and not is_batch(body):
        common["cache_salt"] = salts[0]
    if path != "/generate":
        return [_select(common, "seed", sample) for sample in range(n)]
    params = [[_select(each, "sampling_seed", sample) for each in groups] for sample in range(n)]
    return [common | {"sampling_params": each if isinstance(nested, list) else each[0]} for each in params]


def _select(params: Mapping[str, Any], seed_name: str, sample: int) -> dict[str, Any]:
    selected = {**params, "n": 1}
    if sample and isinstance(seed := params.get(seed_name), int):
        selected[seed_name] = (seed + sample * _SEED_STRIDE + (1 << 63)) % (1 << 64) - (1 << 63)
    return selected


def join(responses: Sequence[bytes]) -> bytes:
    """Return one response for those of the samples, ordered by prompt and then by sample."""
    bodies = [parse(each) for each in responses]
    if isinstance(bodies[0], dict) and "choices" in bodies[0]:
        return write(_join_completions(bodies))
    return write(_interleave([each if isinstance(each, list) else [each] for each in bodies]))


class StreamJoiner:
    """Makes one stream of the events of ``num_samples`` streams.

    Attributes:
        has_failed: An engine sent an error event, which ended the stream.
    """

    def __init__(self, num_samples: int) -> None:
        self.has_failed = False
        self._num_samples = num_samples
        self._identity: dict[str, Any] = {}
        # Events about the whole response, such as its usage: by their SSE fields and kind, and then by sample.
        self._summaries: dict[tuple[bytes, bool], dict[int, Any]] = {}

    def add(self, sample: int, events: bytes) -> bytes:
        """Return what the client should receive now for a batch of whole events."""
        output: list[bytes] = []
        for raw in split_events(events):
            head, data = split_event(raw)
            if raw.startswith(b":"):  # A keep-alive.
                output.append(raw)
            if not data.startswith(b"{"):
                continue
            if "error" in (event := parse(data)):
                self.has_failed = True
                return b"".join((*output, raw, DONE))
            if "choices" in event:
                self._identity = self._identity or {name: event[name] for name in ("id", "created")}
                event |= self._identity
            if event.get("choices") == []:
                self._summaries.setdefault((head, bool(event.get("usage"))), {})[sample] = event
                continue
            for each in event.get("choices", [event]):
                each["index"] = each.get("index", 0) * self._num_samples + sample
            output.append(b"%bdata: %b\n\n" % (head, write(event)))
        return b"".join(output)

    def finish(self) -> bytes:
        """Return the end of the stream, once every sample has ended."""
        joined = (
            (head, _join_completions([events[sample] for sample in sorted(events)]))
            for (head, _), events in sorted(self._summaries.items(), key=lambda item: item[0][1])
        )
        return b"".join(b"%bdata: %b\n\n" % (head, write(event)) for head, event in joined) + DONE


def _join_completions(bodies: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Join the choices and the per-sample fields. Like SGLang, take all else from the first sample."""
    choices = _interleave([each["choices"] for each in bodies])
    joined: dict[str, Any] = bodies[0] | {"choices": [choice | {"index": index} for index, choice in enumerate(choices)]}
    if (summary := joined.get("kvferry")) and summary.get("weights"):
        versions = [version for each in bodies for version in each["kvferry"]["weights"] or ()]
        summary["weights"] = list(dict.fromkeys(versions))
    if usage := joined.get("usage"):
        for each in bodies[1:]:
            _add_output_counts(usage, each["usage"])
        usage["total_tokens"] = usage["prompt_tokens"] + usage["completion_tokens"]
    if extension := joined.get("sglext"):
        extensions = [each.get("sglext") or {} for each in bodies]
        if "output_ids" in extension:
            extension["output_ids"] = [ids for each in extensions for ids in each["output_ids"]]
        if choices or "spec_tokens_details" in extension:  # A stream's summary omits an empty list.
            extension["spec_tokens_details"] = [details for each in extensions if (details := each.get("spec_tokens_details"))]
    return joined


def _add_output_counts(total: dict[str, Any], usage: Mapping[str, Any]) -> None:
    for name, value in usage.items():
        if name.startswith("prompt_") or total.get(name) is None:
            continue
        if isinstance(value, dict):
            _add_output_counts(total[name], value)
        elif isinstance(value, int):
            total[name] += value


def _interleave(by_sample: Sequence[Sequence[Any]]) -> list[Any]:
    return [each for of_prompt in zip(*by_sample, strict=True) for each in of_prompt]
