"""A torch-free worker for tests in which the model is irrelevant. It saves about five seconds of imports per process.

``python -m tests.fakes.mock_engine`` is the kvferry CLI with this worker in place of the reference one. The gRPC service,
daemon attachment, prefix cache and KV transfer are real. Each token's KV is its ID, and the next token is a checksum of the
prompt's KV and the tokens so far, so a lost page changes the output. There is no batching or preemption.
"""

import asyncio
import json
import queue
import sys
import threading
import zlib
from dataclasses import replace
from pathlib import Path

import numpy as np

from kvferry import cli
from kvferry.common import logs, tracing
from kvferry.common.lifeline import die_with_parent
from kvferry.common.options import parse
from kvferry.common.protocol.generation import FinishReason, Token, WorkerLoad
from kvferry.config import WorkerConfig
from kvferry.errors import KvferryError
from kvferry.handoff import PagesReady
from kvferry.keys import Fingerprint, block_keys
from kvferry.layout import DType, Layout
from kvferry.node import WorkerInfo
from kvferry.proto.codec import rpc
from kvferry.security.members import configure_member
from kvferry.types import decode_owner, prefill_owner
from kvferry.workers.attachment import DaemonBlocks, keep_attached
from kvferry.workers.reference.service import WorkerService

MODULE = "tests.fakes.mock_engine"
_NUM_BYTE_TOKENS = 256


class MockEngine:
    """Implements the part of ``Engine`` that ``WorkerService`` calls, for one attachment. Requests run in order on one thread."""

    fingerprint = Fingerprint(model="mock", revision="0", dtype="float32", quantization="none", rope="none")

    def __init__(self, attachment):
        self._layout = layout = attachment.attached.layout
        self._pages = attachment.arena.array[: layout.pool_bytes].view(np.float32).reshape(layout.pool_shape)
        self._pool = DaemonBlocks(attachment, asyncio.get_running_loop())
        self._jobs = queue.SimpleQueue()
        threading.Thread(target=self._run_jobs, daemon=True).start()

    def prefill(self, work, listener):
        self._jobs.put((lambda: self._prefill(work, listener), listener))

    def decode(self, work, blocks, listener):
        self._jobs.put((lambda: self._decode(work, blocks, listener), listener))

    def cancel(self, owner, error):
        self._jobs.put((lambda: self._pool.release(owner), None))

    def load(self):
        return WorkerLoad(0, self._jobs.qsize())

    def _run_jobs(self):
        while True:
            job, listener = self._jobs.get()
            try:
                job()
            except KvferryError as error:
                if listener is not None:
                    listener.on_error(error)

    def _prefill(self, work, listener):
        layout = self._layout
        owner = prefill_owner(work.request)
        num_tokens = len(work.token_ids)
        keys = block_keys(work.namespace, self.fingerprint, layout.block_tokens, work.token_ids)
        reusable = keys[: (num_tokens - 1) // layout.block_tokens]
        acquired = self._pool.acquire(owner, work.namespace, reusable, layout.blocks_for(num_tokens)).result()
        blocks = acquired.blocks
        num_cached = acquired.cached_blocks * layout.block_tokens
        listener.on_blocks(blocks)
        for position in range(num_cached, num_tokens):
            self._view_kv(blocks, position).fill(work.token_ids[position])
        listener.on_pages(PagesReady(0, layout.layers, 0, num_tokens))
        if new_keys := keys[acquired.cached_blocks :]:
            self._pool.seal(owner, blocks[acquired.cached_blocks : len(keys)], new_keys)
        listener.on_token(next(self._generate(blocks, num_tokens, [], work.sampling)), num_cached)

    def _decode(self, work, blocks, listener):
        for token in self._generate(blocks, work.prompt_tokens, list(work.token_ids[work.prompt_tokens :]), work.sampling):
            listener.on_token(token, 0)
        self._pool.release(decode_owner(work.request))

    def _view_kv(self, blocks, position):
        block, offset = divmod(position, self._layout.block_tokens)
        return self._pages[:, :, blocks[block], offset]

    def _generate(self, blocks, num_prompt_tokens, output, sampling):
        checksum = zlib.crc32(b"".join(self._view_kv(blocks, position).tobytes() for position in range(num_prompt_tokens)))
        while len(output) < sampling.max_tokens:
            output.append(zlib.crc32(bytes(output), checksum) % _NUM_BYTE_TOKENS)
            yield Token(output[-1], finish=FinishReason.LENGTH if len(output) == sampling.max_tokens else None)


async def _serve(config):
    service = WorkerService(config.role)
    model_dir = Path(config.model)
    server = await rpc.new_server([service.handlers()])
    info = WorkerInfo(
        role=config.role,
        target=rpc.bind(server, config.listen, config.advertise),
        model=model_dir.name,
        model_dir=str(model_dir),
        context=config.context or json.loads((model_dir / "config.json").read_text())["max_position_embeddings"],
        layout=Layout(layers=3, tensors=2, heads=2, head_dim=16, dtype=DType("float32"), block_tokens=config.block_tokens),
        fingerprint=MockEngine.fingerprint,
    )

    async def attach(attachment):
        service.attach(MockEngine(attachment), attachment)

    async def detach(error):
        service.detach()

    await server.start()
    await keep_attached(config.socket_dir, info, attach, detach)


def _run_worker(arguments):
    config = parse(WorkerConfig, arguments, prog="mock worker")
    logs.set_up(f"mock-worker[{config.role.value}]", config.log_level, config.log_format)
    tracing.set_up("kvferry-engine")
    asyncio.run(configure_member(config.mtls_dir))
    if config.die_with_parent:
        die_with_parent()
    asyncio.run(_serve(config))


def _run_cli(arguments):
    from kvferry.cli import up

    def use_mock(spec):
        if spec.arguments[0] != "worker":
            return spec
        return replace(spec, module=MODULE, environment=(*spec.environment, ("PYTHONPATH", str(Path(__file__).parents[2]))))

    list_processes = up.processes
    up.processes = lambda *args, **kwargs: [use_mock(spec) for spec in list_processes(*args, **kwargs)]
    return cli.main(arguments)


if __name__ == "__main__":
    sys.exit(_run_worker(sys.argv[2:]) if sys.argv[1:2] == ["worker"] else _run_cli(sys.argv[1:]))
