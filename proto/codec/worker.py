"""Encodes and decodes the messages of worker.proto."""

from __future__ import annotations

from dataclasses import asdict

from kvferry.common.protocol.generation import FinishReason, SamplingParams, Token, TokenLogprob, WorkerLoad
from kvferry.control import (
    DecodeWork,
    HandOver,
    Piece,
    PrefillOutput,
    PrefillWork,
    PromptKeys,
    Segment,
)
from kvferry.keys import Namespace
from kvferry.proto import worker_pb2
from kvferry.proto.codec.shared import (
    inverse,
    read_fingerprint,
    read_report,
    read_ticket,
    write_fingerprint,
    write_report,
    write_ticket,
)
from kvferry.types import Epoch, GrantId, RequestId

__all__ = [
    "read_decode",
    "read_decode_output",
    "read_hand_over",
    "read_load",
    "read_prefill",
    "read_prefill_output",
    "read_prompt_keys",
    "read_sampling",
    "read_token",
    "write_decode",
    "write_decode_output",
    "write_hand_over",
    "write_load",
    "write_prefill",
    "write_prefill_output",
    "write_prompt_keys",
    "write_sampling",
    "write_token",
]

_FINISHES = {
    None: worker_pb2.FINISH_REASON_UNSPECIFIED,
    FinishReason.STOP: worker_pb2.FINISH_REASON_STOP,
    FinishReason.LENGTH: worker_pb2.FINISH_REASON_LENGTH,
}


def write_sampling(value: SamplingParams) -> worker_pb2.Sampling:
    return worker_pb2.Sampling(
        temperature=value.temperature,
        top_p=value.top_p,
        top_k=value.top_k,
        seed=value.seed,
        max_tokens=value.max_tokens,
        stop_token_ids=value.stop_token_ids,
        ignore_eos=value.ignore_eos,
        top_logprobs=value.top_logprobs,
    )


def read_sampling(message: worker_pb2.Sampling) -> SamplingParams:
    if message.max_tokens < 1 or message.temperature < 0 or not 0 < message.top_p <= 1:
        raise ValueError("sampling needs max_tokens >= 1, temperature >= 0 and top_p in (0, 1]")
    return SamplingParams(
        temperature=message.temperature,
        top_p=message.top_p,
        top_k=message.top_k,
        seed=message.seed,
        max_tokens=message.max_tokens,
        stop_token_ids=tuple(message.stop_token_ids),
        ignore_eos=message.ignore_eos,
        top_logprobs=message.top_logprobs if message.HasField("top_logprobs") else None,
    )


def write_token(value: Token) -> worker_pb2.Token:
    return worker_pb2.Token(
        token_id=value.token_id,
        logprob=value.logprob,
        top=[worker_pb2.TokenLogprob(token_id=entry.token_id, logprob=entry.logprob) for entry in value.top],
        finish=_FINISHES[value.finish],
    )


def read_token(message: worker_pb2.Token) -> Token:
    return Token(
        token_id=message.token_id,
        logprob=message.logprob if message.HasField("logprob") else None,
        top=tuple(TokenLogprob(entry.token_id, entry.logprob) for entry in message.top),
        finish=inverse(_FINISHES, message.finish, "finish reason"),
    )


def write_prefill(value: PrefillWork) -> worker_pb2.PrefillRequest:
    return worker_pb2.PrefillRequest(
        request=value.request,
        namespace=value.namespace,
        token_ids=value.token_ids,
        sampling=write_sampling(value.sampling),
        ticket=write_ticket(value.ticket) if value.ticket else None,
        fingerprint=write_fingerprint(value.fingerprint) if value.fingerprint else None,
        skip_peer_fetch=value.skip_peer_fetch,
    )


def read_prefill(message: worker_pb2.PrefillRequest) -> PrefillWork:
    if not message.request or not message.token_ids:
        raise ValueError("a prefill needs a request ID and at least one token")
    return PrefillWork(
        request=RequestId(message.request),
        namespace=Namespace(message.namespace),
        token_ids=tuple(message.token_ids),
        sampling=read_sampling(message.sampling),
        ticket=read_ticket(message.ticket) if message.HasField("ticket") else None,
        fingerprint=read_fingerprint(message.fingerprint) if message.HasField("fingerprint") else None,
        skip_peer_fetch=message.skip_peer_fetch,
    )


def write_prefill_output(value: PrefillOutput) -> worker_pb2.PrefillResponse:
    if isinstance(value.output, Token):
        return worker_pb2.PrefillResponse(token=write_token(value.output), cached_tokens=value.cached_tokens)
    return worker_pb2.PrefillResponse(report=write_report(value.output), cached_tokens=value.cached_tokens)


def read_prefill_output(message: worker_pb2.PrefillResponse) -> PrefillOutput:
    match message.WhichOneof("body"):
        case "token":
            return PrefillOutput(read_token(message.token), message.cached_tokens)
        case "report":
            return PrefillOutput(read_report(message.report), message.cached_tokens)
        case _:
            raise ValueError("a prefill response must contain a token or a report")


def write_decode(value: DecodeWork) -> worker_pb2.DecodeRequest:
    return worker_pb2.DecodeRequest(
        request=value.request,
        namespace=value.namespace,
        token_ids=value.token_ids,
        prompt_tokens=value.prompt_tokens,
        sampling=write_sampling(value.sampling),
        grant=value.grant,
        epoch=value.epoch,
    )


def read_decode(message: worker_pb2.DecodeRequest) -> DecodeWork:
    if not message.request or not 0 < message.prompt_tokens < len(message.token_ids):
        raise ValueError("a decode needs a request ID, a prompt and at least one generated token")
    return DecodeWork(
        request=RequestId(message.request),
        namespace=Namespace(message.namespace),
        token_ids=tuple(message.token_ids),
        prompt_tokens=message.prompt_tokens,
        sampling=read_sampling(message.sampling),
        grant=GrantId(message.grant),
        epoch=Epoch(message.epoch),
    )


def write_decode_output(value: Token) -> worker_pb2.DecodeResponse:
    return worker_pb2.DecodeResponse(token=write_token(value))


def read_decode_output(message: worker_pb2.DecodeResponse) -> Token:
    return read_token(message.token)


def write_load(value: WorkerLoad) -> worker_pb2.GetLoadResponse:
    return worker_pb2.GetLoadResponse(running=value.running, waiting=value.waiting)


def read_load(message: worker_pb2.GetLoadResponse) -> WorkerLoad:
    return WorkerLoad(message.running, message.waiting)


def write_prompt_keys(value: PromptKeys) -> worker_pb2.GetPromptKeysRequest:
    return worker_pb2.GetPromptKeysRequest(
        request=value.request,
        namespace=value.namespace,
        fingerprint=write_fingerprint(value.fingerprint),
        block_tokens=value.block_tokens,
    )


def read_prompt_keys(message: worker_pb2.GetPromptKeysRequest) -> PromptKeys:
    if not message.request or message.block_tokens < 1:
        raise ValueError("GetPromptKeys needs a request ID and a positive block size")
    return PromptKeys(
        request=RequestId(message.request),
        namespace=Namespace(message.namespace),
        fingerprint=read_fingerprint(message.fingerprint),
        block_tokens=message.block_tokens,
    )


def write_hand_over(value: HandOver) -> worker_pb2.HandOverRequest:
    return worker_pb2.HandOverRequest(
        request=value.request,
        ticket=write_ticket(value.ticket),
        early=value.early,
        part=value.part,
        digest=value.digest,
        rank=value.rank,
        dp_rank=value.dp_rank,
        reader=value.reader,
        num_readers=value.num_readers,
        is_redundant=value.is_redundant,
        num_missing=value.num_missing,
        segment=worker_pb2.Segment(**asdict(value.segment)) if value.segment else None,
        pieces=[worker_pb2.Piece(**asdict(piece)) for piece in value.pieces],
    )


def read_hand_over(message: worker_pb2.HandOverRequest) -> HandOver:
    return HandOver(
        RequestId(message.request),
        read_ticket(message.ticket),
        message.early,
        message.part,
        message.digest,
        rank=message.rank,
        dp_rank=message.dp_rank,
        reader=message.reader,
        num_readers=message.num_readers,
        is_redundant=message.is_redundant,
        num_missing=tuple(message.num_missing),
        segment=_read_segment(message.segment) if message.HasField("segment") else None,
        pieces=tuple(map(_read_piece, message.pieces)),
    )


def _read_piece(message: worker_pb2.Piece) -> Piece:
    shards, units = (message.first_shard, message.num_shards), (message.first_unit, message.unit_step, message.num_units)
    return Piece(message.layer, message.part, *shards, *units)


def _read_segment(message: worker_pb2.Segment) -> Segment:
    return Segment(message.number, message.num_segments, message.num_cached, message.num_blocks)
