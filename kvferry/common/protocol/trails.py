"""The trail of a stream, which lets another instance resume it. It travels between routers and engines' API servers. Pure.

The engine appends a :class:`Record` to each event. The router removes the records and keeps those of the events that it has
passed on. To resume, it sends them with the original request. The new engine takes their tokens as output that it has generated,
builds the same events again, and sends only those that follow. Tokens that produce no event, such as hidden reasoning, reach the
router in *silent* events, which have only a record.

A trail also names the :class:`Computation` behind its latest tokens. An engine that cannot run the same refuses the trail.

The prompt's tokens are not in the trail, because every stream would pay for them. A move fetches them from the source.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Any

from msgspec import Struct

PATHS = ("/v1/completions", "/v1/chat/completions", "/v1/messages", "/v1/responses")

FEATURES_HEADER = "x-kvferry-features"
"""Lists an engine's :class:`Feature` values in the responses to ``/health`` and ``/ready``, with commas between them.

In a request, it lists those that the router understands.
"""
ACTION_HEADER = "x-kvferry-trail"
"""The request header with an :class:`Action`, a space and the trail's ID. The response has it too if the engine complied.

A request that resumes with an :class:`Offer` appends another space and the offer as JSON.
"""
VERSIONS_HEADER = "x-kvferry-versions"
"""Has a JSON list of all ``Computation.versions`` behind a response that does not stream.

In a request without a trail, it asks for that list. A stream then has it in ``VERSIONS_FIELD`` of each event that ends a sample.
"""
VERSIONS_FIELD = "kvferry_versions"
UNKNOWN_VERSION = "unknown"
FIELD = "kvferry_trail"
"""The field of a request that has the earlier records, as a string of JSON lines. It is also the last field of each event."""
PROMPT_FIELD = "kvferry_prompt"
"""The request field with the original prompt's token IDs as a string, for an engine that would tokenize it differently."""
REFUSAL_STATUS = 409
REFUSAL_KEY = "kvferry_difference"
"""The key in an error body's ``error`` that says why an engine refused to resume a stream. It comes with ``REFUSAL_STATUS``."""
RECORD_KEY = b',"kvferry_trail":'
SILENT_HEAD = b'data: {"kvferry_silent":true'
"""The bytes before ``RECORD_KEY`` in a silent event, which has a trail record but no output for the client.

``relay/events.cpp`` in the native core has a copy.
"""
WITHHELD_PREFIX = b'data: {"error":{"kvferry_withheld":'
"""Starts the event that carries a :class:`Withheld`. It looks like an error, so that no relay passes it on unread."""
OTHER_SAMPLES = "other_samples"
AFTER_SAMPLE = "after_sample"
"""Keys of vLLM's ``kv_transfer_params`` when several samples move, each with a hand-off of its own.

The top-level parameters are those of the first unfinished sample. ``OTHER_SAMPLES`` has the parameters of the remaining samples,
by index. In each of those, ``AFTER_SAMPLE`` is the first sample's index. They wait for that sample, and then find the prompt in
the prefix cache.
"""
DISCARDS_OUTPUT = "discards_output"
"""Is true in a vLLM prefill request's ``kv_transfer_params`` if the router needs neither its text nor its block IDs."""

MOVE_HEADROOM = 0.25
"""The spare KV room that an instance needs to take over a running request, as a fraction of that request's KV.

Both the moved request and the instance's own requests go on growing.
"""

MIN_LOGPROB = -9999.0
"""Stands in for a log probability of minus infinity, which JSON cannot express. vLLM's responses use the same bound."""
Logprobs = list[tuple[int, float, int | None, str | None]] | None
"""The token, log probability, rank and text of each candidate at one position."""


class Feature(StrEnum):
    RESUME = "resume"
    SAMPLES = "samples"
    """One hand-off serves all samples of a request with ``n`` above 1."""
    LEAVING = "leaving"
    """The engine has got SIGTERM, and waits for its requests to be moved."""
    UNHEALTHY = "unhealthy"
    """SGLang's ``/ready`` fails because its last ``/health`` did, and not because of a pause."""
    OFFERS = "offers"
    """The engine can hand off and receive the KV of a running request, by way of an :class:`Offer`."""
    RUNS = "runs"
    """The engine serves :mod:`kvferry.common.protocol.cache_runs`."""
    STATELESS = "stateless"
    """The engine's Responses API neither stores responses nor calls tools itself."""
    RENDER = "render"
    """The engine serves :mod:`kvferry.common.protocol.rendering`."""
    TOTALS = "totals"
    """The engine serves ``TOTALS_PATH`` of :mod:`kvferry.common.protocol.hit_counts`."""
    SILENT = "silent"
    """The router filters out events that carry only a trail record, so the client never sees them."""
    MOVE = "move"
    """The request to resume still runs on another instance, so an engine without room for it should refuse it."""
    PROOF = "proof"
    """The engine records the weights and settings behind a stream, and resumes only streams whose record it can match.

    It also supports ``Action.PROMPT`` and ``Action.WITHDRAW``.
    """


class Action(StrEnum):
    RECORD = "record"
    RESUME = "resume"
    """Resume the response after the trail records that the request carries, and go on recording."""
    PREFILL = "prefill"
    """Compute the KV of the prompt and of the earlier records' tokens, for a hand-off."""
    SNAPSHOT = "snapshot"
    """Return one trail record with all the output so far of the running, non-streaming request with this ID."""
    OFFER = "offer"
    """Offer to hand off the KV of the running request with this ID, and return that :class:`Offer`."""
    WITHDRAW = "withdraw"
    """Cancel the offer to hand off a running request's KV, because the request stays on this instance."""
    PROMPT = "prompt"
    """Return the prompt's tokens of the running request with this ID, as a JSON array."""


class Difference(StrEnum):
    """Why an engine cannot continue a trail. A key of ``Computation.settings`` is also a valid name."""

    WEIGHTS = "weights"
    ADAPTER = "adapter"
    PROMPT = "prompt"
    CONTEXT_LENGTH = "context length"
    SAMPLING = "sampling settings"
    EVENTS = "events"
    ROOM = "room"


class Computation(Struct, frozen=True, omit_defaults=True):
    """What determines a prompt's next tokens and their events, besides the client's request and the output so far.

    An engine gives what it cannot identify a name that no other instance has, so that it matches only itself.

    Attributes:
        weights: Identifies the weights at one step, with the model settings that change their results, such as quantization.
        adapter: Identifies the content of the request's adapter. It is empty without one.
        prompt: A digest of the prompt's tokens and media.
        max_tokens: The limit of each sample's output, after the instance's defaults and its context length.
        sampling: The values of the sampling settings for which an instance can have its own defaults.
        settings: The instance's other settings that affect this request, such as ``tool parser``. These cannot be adopted.
        has_stale_kv: Earlier weights computed a part of the request's KV, so computing it again would change the output.
        versions: What users call each of the weights with which this instance has computed the request so far, oldest first.
        processor: Identifies the processor of the prompt's media. It is empty without media.
    """

    weights: str = ""
    adapter: str = ""
    prompt: str = ""
    max_tokens: int = 0
    sampling: dict[str, Any] = {}
    settings: dict[str, str] = {}
    has_stale_kv: bool = False
    versions: tuple[str, ...] = ()
    processor: str = ""


class Output(Struct, array_like=True, omit_defaults=True):
    """The tokens of one sequence that the engine passed to its output parsers in a single step.

    Attributes:
        text: Their text, if the engine's API server does not detokenize them itself.
        prompt: The prompt's index in the request.
        sample: The sequence's index among the samples of that prompt.
        cached: The prompt tokens that were read from and written to a cache. Only a prompt's first output has them.
        computation: What produced the last token. A prompt's first output has it, and so does each at which it has changed.
    """

    tokens: list[int]
    text: str = ""
    prompt: int = 0
    sample: int = 0
    logprobs: list[Logprobs] | None = None
    finish_reason: str | None = None
    stop_reason: int | str | None = None
    cached: tuple[int | None, int | None] | None = None
    prompt_logprobs: list[Logprobs] | None = None
    computation: Computation | None = None


class Record(Struct, array_like=True, omit_defaults=True):
    """What one event adds to a trail. The first three fields and ``has_finished`` describe the whole stream so far.

    Attributes:
        checksum: The CRC-32 of the text in the events.
        outputs: The outputs that the engine has produced since the previous event.
        ids: The generated IDs and the creation time that first appear in this event, as JSON text.
        has_finished: Whether a sequence has its last token.
        is_visible: False for the record of a silent event. The router merges it into the previous record before it sends a trail.
    """

    checksum: int = 0
    num_prompt_tokens: int = 0
    num_output_tokens: int = 0
    outputs: tuple[Output, ...] = ()
    ids: tuple[str, ...] = ()
    has_finished: bool = False
    is_visible: bool = True


class Offer(Struct):
    """A decode instance's promise to hand off a request's KV for some seconds, even if the request ends.

    Attributes:
        name: The name of the hand-off.
        addresses: The source of each attention rank.
        num_output_tokens: The minimum number of output tokens in any later snapshot of the request.
        is_suspended: The request waits meanwhile, and the receiver's trail must have exactly that many. Otherwise it goes on.
    """

    name: str
    addresses: list[str] = []
    num_output_tokens: int = 0
    is_suspended: bool = False


class Withheld(Struct):
    """The final ``events`` of a failed or aborted stream, which the engine holds back.

    They would close the response's open items, so the router decides whether the client gets them.

    ``status`` is the failure's HTTP status, or 0 after an abort. ``difference`` is set if the engine has refused the trail.
    """

    status: int
    message: str
    events: str = ""
    difference: str = ""
