"""A worker that computes nothing and hands off KV in the shape of Llama 3 8B. It takes the flags of ``kvferry worker``."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator
from pathlib import Path

from kvferry.common.lifeline import die_with_parent
from kvferry.common.options import parse
from kvferry.common.protocol.generation import FinishReason, Token
from kvferry.common.waiting import shield
from kvferry.config import WorkerConfig
from kvferry.control import Acquire, DecodeWork, PrefillOutput, PrefillWork, PushOpen
from kvferry.errors import PeerUnavailableError
from kvferry.keys import Fingerprint
from kvferry.layout import DType, Layout
from kvferry.node import WorkerInfo
from kvferry.proto.codec import api, rpc
from kvferry.security.members import configure_member
from kvferry.transfer.send.doorbell import Kind
from kvferry.types import decode_owner, prefill_owner
from kvferry.workers.attachment import Attachment, keep_attached

MODEL = "bench"
LAYOUT = Layout(layers=32, tensors=2, heads=8, head_dim=128, dtype=DType.BFLOAT16, block_tokens=16)
TOKEN_BYTES = LAYOUT.layers * LAYOUT.tensors * LAYOUT.token_bytes

_CALL_SECONDS = 60.0


def write_tokenizer(model_dir: Path) -> None:
    """Write the one-word tokenizer that the router loads."""
    model = '{"type": "WordLevel", "vocab": {"word": 0}, "unk_token": "word"}'
    (model_dir / "tokenizer.json").write_text(f'{{"version": "1.0", "model": {model}}}')


class _Engine:
    _attachment: Attachment

    async def attach(self, attachment: Attachment) -> None:
        self._attachment = attachment

    async def detach(self, _: PeerUnavailableError) -> None:
        """Do nothing, because calls on a lost attachment fail by themselves."""

    async def prefill(self, work: PrefillWork, _: rpc.Call) -> AsyncIterator[PrefillOutput]:
        attachment = self._attachment
        owner = prefill_owner(work.request)
        num_tokens = len(work.token_ids)
        await attachment.ask(api.ACQUIRE, Acquire(owner, (), LAYOUT.blocks_for(num_tokens)))
        try:
            yield PrefillOutput(Token(0), 0)
            if work.ticket is not None:
                push = attachment.new_push()
                for layer in range(LAYOUT.layers):
                    attachment.doorbell.ring(push, layer, 1, 0, num_tokens, Kind.PAGES)
                attachment.doorbell.ring(push, 0, 0, 0, 0, Kind.LAST)
                yield PrefillOutput(await attachment.push(PushOpen(push, owner, work.ticket), _CALL_SECONDS), 0)
        finally:
            await shield(attachment.release(owner))

    async def decode(self, work: DecodeWork, _: rpc.Call) -> AsyncIterator[Token]:
        try:
            await self._attachment.await_grant(work.grant, work.epoch, _CALL_SECONDS)
            yield Token(0, finish=FinishReason.LENGTH)
        finally:
            await shield(self._attachment.release(decode_owner(work.request)))


async def _serve(config: WorkerConfig) -> None:
    await configure_member(config.mtls_dir)
    engine = _Engine()
    server = await rpc.new_server([[(api.PREFILL, engine.prefill), (api.DECODE, engine.decode)]])
    target = rpc.bind(server, config.listen)
    await server.start()
    info = WorkerInfo(config.role, target, MODEL, config.model, config.context, LAYOUT, Fingerprint(MODEL, "0", "bfloat16"))
    await keep_attached(config.socket_dir, info, engine.attach, engine.detach)


if __name__ == "__main__":
    die_with_parent()
    asyncio.run(_serve(parse(WorkerConfig, sys.argv[1:], prog="benchmark worker")))
