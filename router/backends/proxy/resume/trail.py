"""Keeps the records that an engine appends to its events, and removes them from what the client receives. Pure."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from kvferry.common.protocol.trails import (
    ACTION_HEADER,
    FEATURES_HEADER,
    FIELD,
    PATHS,
    PROMPT_FIELD,
    RECORD_KEY,
    SILENT_HEAD,
    WITHHELD_PREFIX,
    Action,
    Computation,
    Feature,
    Offer,
    Output,
    Record,
    Withheld,
)
from kvferry.errors import ProtocolError
from kvferry.router.payloads.bodies import is_set

# A token takes about 35 bytes, and 30 more for each log probability.
_MAX_BYTES = 64 << 20
_EVENT_END = b"}\n\n"
_CHUNK_END = _EVENT_END + b"\r\n"
_SILENT_END = b",false]\n"  # Trailing defaults are omitted, so no other record ends like this.
_STALE_KV = b'"has_stale_kv":true'
_LIMIT = re.compile(rb'"max_tokens":(\d+)')
_VERSIONS = re.compile(rb'"versions":(\[(?:"(?:[^"\\]|\\.)*+",?)*+\])')
_OBSTACLES = {
    "use_beam_search": "the request uses beam search",
    "background": "the response runs in the background",
    "previous_response_id": "its conversation is stored on one instance",
    "return_weight_versions": "the request sets return_weight_versions",
    "prompt_logprob_token_ids": "the request sets prompt_logprob_token_ids",
}

_decode_record = msgspec.json.Decoder(Record).decode
_decode_records = msgspec.json.Decoder(Record).decode_lines
_encode = msgspec.json.Encoder().encode


def find_obstacle(path: str, body: Mapping[str, Any]) -> str | None:
    """Return why a request cannot have a trail, or None if it can."""
    if path not in PATHS:
        return "this route cannot be resumed"
    if _OBSTACLES.keys().isdisjoint(body):
        return None
    return next((why for name, why in _OBSTACLES.items() if is_set(body, name)), None)


def split_withheld(events: bytes) -> tuple[bytes, Withheld | None]:
    """Return the events before the one with which the engine ends a failed stream, and that one. Raises ProtocolError."""
    before, found, rest = events.partition(WITHHELD_PREFIX)
    if not found:
        return events, None
    try:
        return before, msgspec.json.decode(rest.partition(b"}" + _EVENT_END)[0], type=Withheld)
    except msgspec.DecodeError:
        raise ProtocolError("the engine sent a malformed event") from None


def parse_versions(encoded: str | bytes) -> list[str]:
    """Parse a JSON list of the names of weights. If it is missing or malformed, they are unknown."""
    try:
        return msgspec.json.decode(encoded, type=list[str])
    except (msgspec.DecodeError, UnicodeError):
        return []


class Trail:
    """The trail of one request across its attempts. ``id_`` must be unpredictable, because it gives access to the output.

    Attributes:
        is_resumed: Whether attempts continue after the records, instead of starting over.
        obstacle: Why they cannot, if the records are incomplete.
        prompt: The prompt's tokens as JSON, once a move has fetched them. An instance with another template adopts them.
    """

    def __init__(self, id_: str) -> None:
        self.is_resumed = False
        self.obstacle: str | None = None
        self.prompt = ""
        self._id = id_
        self._lines = bytearray()

    @property
    def is_started(self) -> bool:
        return bool(self._lines)

    def get_headers(self, action: Action | None = None, offer: Offer | None = None, *, is_move: bool = False) -> dict[str, str]:
        """Return the headers of a request with ``action``. The default is that of the decode request."""
        action = action or (Action.RESUME if self.is_resumed else Action.RECORD)
        value = f"{action} {self._id} {_encode(offer).decode()}" if offer else f"{action} {self._id}"
        features = f"{Feature.SILENT}, {Feature.MOVE}" if is_move else Feature.SILENT
        return {ACTION_HEADER: value, FEATURES_HEADER: features}

    def get_fields(self) -> dict[str, str]:
        """Return what a request needs in its body besides the client's fields."""
        if not self.is_resumed:
            return {}
        if _SILENT_END in self._lines:
            self._lines = _merge_silent(self._lines)
        return self._build_fields(self._lines)

    def read_last(self) -> Record:
        """Return the latest record, whose counts describe the whole stream."""
        try:
            return _decode_record(self._lines[self._lines.rfind(b"\n", 0, -1) + 1 :])
        except msgspec.DecodeError:  # There is none yet.
            return Record()

    def read_limit(self) -> float:
        """Return the limit of each sample's output, or infinity if no record names it."""
        found = _LIMIT.search(self._lines)
        return int(found[1]) if found else math.inf

    def list_versions(self) -> list[str]:
        """Return the names of the weights behind the output so far, oldest first."""
        versions = [version for found in _VERSIONS.findall(self._lines) for version in parse_versions(found)]
        return list(dict.fromkeys(versions))

    def list_tokens(self) -> list[int]:
        """Return the output so far of a request with one sequence."""
        tokens = []
        for output in self._read_outputs():
            tokens += output.tokens
        return tokens

    def count_finished(self) -> int:
        """Return the number of sequences that have their last token."""
        return sum(each.finish_reason is not None for each in self._read_outputs()) if self.read_last().has_finished else 0

    def has_stale_kv(self) -> bool:
        """Return whether the request runs on KV that earlier weights have computed, which no other instance could reproduce."""
        if _STALE_KV not in self._lines:
            return False
        computation = _find_latest_computation(self._read_outputs())
        return computation is not None and computation.has_stale_kv

    def split_samples(self, num_samples: int) -> dict[int, dict[str, str]]:
        """Return the fields with which to prefill each unfinished sample, by its index."""
        tokens: dict[int, list[int]] = {sample: [] for sample in range(num_samples)}
        outputs = self._read_outputs()
        for output in outputs:
            tokens.get(output.sample, []).extend(output.tokens)
            if output.finish_reason is not None:
                tokens.pop(output.sample, None)
        computation = _find_latest_computation(outputs)
        records = {sample: Record(outputs=(Output(each, computation=computation),)) for sample, each in tokens.items()}
        return {sample: self._build_fields(_encode(record)) for sample, record in records.items()}

    def adopt(self, snapshot: bytes) -> None:
        """Replace the records with the snapshot of a request that does not stream."""
        self._lines = bytearray(snapshot + b"\n")

    def record(self, event: bytes) -> bytes:
        """Keep the record of one event, and return what the client should receive."""
        head, found, rest = event.rpartition(RECORD_KEY)
        if not found or not rest.endswith(_EVENT_END):
            return event
        self.extend(rest[: -len(_EVENT_END)] + b"\n")
        return b"" if head == SILENT_HEAD else head + _EVENT_END

    def forward(self, send: Callable[[bytes], bool], chunk: bytes) -> bool:
        """Offer a framed HTTP chunk to ``send`` if it is one event. Keep its record and return True if it was sent or silent."""
        head, found, rest = chunk.rpartition(RECORD_KEY)
        if not found or chunk.find(b"\n\n") != len(chunk) - len(b"\n\n\r\n"):
            return False
        payload = head.partition(b"\n")[2]
        if is_sent := payload == SILENT_HEAD or send(b"%x\r\n%b%b" % (len(payload) + len(_EVENT_END), payload, _CHUNK_END)):
            self.extend(rest[: -len(_CHUNK_END)] + b"\n")
        return is_sent

    def extend(self, lines: bytes, *_: object) -> None:
        """Add whole records, such as those that the native relay has collected."""
        if lines and len(self._lines) + len(lines) > _MAX_BYTES:
            self.obstacle = f"the stream's log probabilities exceed {_MAX_BYTES >> 20} MiB"
        if lines and self.obstacle:
            self._lines.clear()
        self._lines += lines

    def _build_fields(self, lines: bytes | bytearray) -> dict[str, str]:
        fields = {FIELD: lines.decode(errors="replace")}
        if self.prompt:
            fields[PROMPT_FIELD] = self.prompt
        return fields

    def _read_outputs(self) -> list[Output]:
        try:
            return [output for record in _decode_records(self._lines) for output in record.outputs]
        except msgspec.DecodeError:  # The engine will refuse the trail.
            return []


def _find_latest_computation(outputs: list[Output]) -> Computation | None:
    return next((output.computation for output in reversed(outputs) if output.computation), None)


def _merge_silent(lines: bytearray) -> bytearray:
    """Return one record for each event that the client has, because engines count them to know how many events to skip."""
    groups: list[list[bytearray]] = []
    for line in lines.splitlines(keepends=True):
        if groups and line.endswith(_SILENT_END):
            groups[-1].append(line)
        else:
            groups.append([line])
    try:
        return bytearray().join(_merge(group) if len(group) > 1 else group[0] for group in groups)
    except msgspec.DecodeError:  # The engine will refuse the trail.
        return lines


def _merge(lines: list[bytearray]) -> bytes:
    records = [*map(_decode_record, lines)]
    outputs = tuple(output for record in records for output in record.outputs)
    return _encode(replace(records[-1], outputs=outputs, ids=records[0].ids, is_visible=True)) + b"\n"
