"""Encodes and decodes the cache inspection messages of daemon.proto."""

from __future__ import annotations

from dataclasses import fields, replace
from typing import Any, TypeVar

from google.protobuf.message import Message

from kvferry.control import EvictPrompt, ListPrompts, PinPrompt
from kvferry.errors import Stage, read_stage
from kvferry.keys import BlockKey, Namespace
from kvferry.proto import admin_pb2, daemon_pb2
from kvferry.proto.codec.shared import inverse
from kvferry.stored import Lookup, LookupPart, MissCount, MissReason, NamespaceUse, StoredPrompt, StoredPrompts, TierMap
from kvferry.types import Pin, RequestId

__all__ = [
    "get_fields",
    "read_eviction",
    "read_fields",
    "read_list_prompts",
    "read_lookups",
    "read_maps",
    "read_pin_prompt",
    "read_prompts",
    "read_use",
    "write_eviction",
    "write_list_prompts",
    "write_lookups",
    "write_maps",
    "write_pin_prompt",
    "write_prompts",
    "write_use",
]

T = TypeVar("T")

_REASONS = {reason.value: reason for reason in MissReason}
_PINS = {None: daemon_pb2.PIN_UNSPECIFIED, Pin.SOFT: daemon_pb2.PIN_SOFT, Pin.HARD: daemon_pb2.PIN_HARD}


def get_fields(value: Any) -> dict[str, Any]:
    """Return a dataclass's fields. Unlike ``asdict``, this does not copy long sequences of keys."""
    return {field.name: getattr(value, field.name) for field in fields(value)}


def read_fields(cls: type[T], message: Message) -> T:
    """Build a dataclass from the scalar and repeated scalar fields that have the same names in ``message``."""
    values = (getattr(message, name) for name in cls.__annotations__)
    return cls(*(value if isinstance(value, str | bytes | int | float) else tuple(value) for value in values))


def write_maps(value: tuple[TierMap, ...]) -> daemon_pb2.MapBlocksResponse:
    return daemon_pb2.MapBlocksResponse(maps=[admin_pb2.BlockMap(**get_fields(each)) for each in value])


def read_maps(message: daemon_pb2.MapBlocksResponse) -> tuple[TierMap, ...]:
    return tuple(read_fields(TierMap, each) for each in message.maps)


def write_use(value: NamespaceUse) -> daemon_pb2.NamespaceUse:
    return daemon_pb2.NamespaceUse(
        namespace=value.namespace,
        found=value.found,
        missed=[daemon_pb2.MissCount(reason=each.reason.value, blocks=each.blocks) for each in value.missed],
        blocks=value.blocks,
        quota=value.quota,
        sent_bytes=value.sent_bytes,
    )


def read_use(message: daemon_pb2.NamespaceUse) -> NamespaceUse:
    missed = tuple(MissCount(_reason(each.reason), each.blocks) for each in message.missed)
    quota = message.quota if message.HasField("quota") else None
    return NamespaceUse(Namespace(message.namespace), message.found, missed, message.blocks, quota, message.sent_bytes)


def write_lookups(value: tuple[Lookup, ...]) -> daemon_pb2.GetLookupsResponse:
    return daemon_pb2.GetLookupsResponse(lookups=[_write_lookup(lookup) for lookup in value])


def read_lookups(message: daemon_pb2.GetLookupsResponse) -> tuple[Lookup, ...]:
    return tuple(_read_lookup(lookup) for lookup in message.lookups)


def write_list_prompts(value: ListPrompts) -> daemon_pb2.ListPromptsRequest:
    return daemon_pb2.ListPromptsRequest(**get_fields(value))


def read_list_prompts(message: daemon_pb2.ListPromptsRequest) -> ListPrompts:
    return replace(read_fields(ListPrompts, message), tenant=message.tenant if message.HasField("tenant") else None)


def write_prompts(value: StoredPrompts) -> daemon_pb2.ListPromptsResponse:
    prompts = [
        daemon_pb2.StoredPrompt(
            key=prompt.key,
            blocks=prompt.blocks,
            namespace=prompt.namespace,
            idle_seconds=prompt.idle_seconds,
            pin=_PINS[prompt.pin],
            on_disk=prompt.on_disk,
            hits=prompt.hits,
            branches=prompt.branches,
        )
        for prompt in value.prompts
    ]
    return daemon_pb2.ListPromptsResponse(prompts=prompts, total=value.total)


def read_prompts(message: daemon_pb2.ListPromptsResponse) -> StoredPrompts:
    prompts = tuple(
        StoredPrompt(
            key=BlockKey(prompt.key),
            blocks=prompt.blocks,
            namespace=Namespace(prompt.namespace),
            idle_seconds=prompt.idle_seconds if prompt.HasField("idle_seconds") else None,
            pin=inverse(_PINS, prompt.pin, "pin"),
            on_disk=prompt.on_disk,
            hits=prompt.hits,
            branches=prompt.branches,
        )
        for prompt in message.prompts
    )
    return StoredPrompts(prompts, message.total)


def write_eviction(wanted: str | EvictPrompt) -> daemon_pb2.EvictPromptRequest:
    return daemon_pb2.EvictPromptRequest(**get_fields(EvictPrompt(wanted) if isinstance(wanted, str) else wanted))


def read_eviction(message: daemon_pb2.EvictPromptRequest) -> str | EvictPrompt:
    wanted = read_fields(EvictPrompt, message)
    return wanted.key if wanted == EvictPrompt(wanted.key) else wanted


def write_pin_prompt(value: PinPrompt) -> daemon_pb2.PinPromptRequest:
    return daemon_pb2.PinPromptRequest(key=value.key, pin=_PINS[value.pin])


def read_pin_prompt(message: daemon_pb2.PinPromptRequest) -> PinPrompt:
    return PinPrompt(message.key, inverse(_PINS, message.pin, "pin"))


def _write_lookup(value: Lookup) -> daemon_pb2.Lookup:
    return daemon_pb2.Lookup(
        request=value.request,
        stage=value.stage.value,
        namespace=value.namespace,
        age_seconds=value.age_seconds,
        parts=[
            daemon_pb2.LookupPart(
                first=part.first,
                blocks=part.blocks,
                reason=part.missed.value if part.missed else "",
                detail=part.detail,
                seconds_before=part.seconds_before,
            )
            for part in value.parts
        ],
        restored=value.restored,
        restore_seconds=value.restore_seconds,
    )


def _read_lookup(message: daemon_pb2.Lookup) -> Lookup:
    return Lookup(
        request=RequestId(message.request),
        stage=read_stage(message.stage) or Stage.PREFILL,
        namespace=Namespace(message.namespace),
        age_seconds=message.age_seconds,
        parts=tuple(
            LookupPart(
                first=part.first,
                blocks=part.blocks,
                missed=_reason(part.reason) if part.reason else None,
                detail=part.detail,
                seconds_before=part.seconds_before if part.HasField("seconds_before") else None,
            )
            for part in message.parts
        ),
        restored=tuple(message.restored),
        restore_seconds=message.restore_seconds,
    )


def _reason(name: str) -> MissReason:
    """Parse a miss reason. Reasons from later versions map to NEVER_STORED."""
    return _REASONS.get(name, MissReason.NEVER_STORED)
