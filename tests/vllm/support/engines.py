"""vLLMs with the connector, each a process, and the daemons beside them; and the two steps by which a router asks a pair."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import uuid
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from kvferry.handoff import HandoffRecord
from kvferry.kvstore.directory import EmbeddedDirectory
from tests.support.daemons import ROOT, Daemon, all_free, processes
from tests.support.preloading import Preloaded

START_SECONDS = 400.0  # on a busy machine
_ANSWER_SECONDS = 60.0
POOL_BYTES = 64 << 20
KEEP_SECONDS = 15.0
"""How long a computed prompt is kept for a decode engine that never asks."""
ENVIRONMENT = {
    "HF_HUB_OFFLINE": "1",
    "OMP_NUM_THREADS": "1",
    "PYTHONPATH": str(ROOT),
    "VLLM_CPU_KVCACHE_SPACE": "1",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "VLLM_CPU_SIM_MULTI_NUMA": "0",  # Any value lets data-parallel ranks share a NUMA node. Others than 0 need thread binding.
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",
    "VLLM_HOST_IP": "127.0.0.1",
    "VLLM_NO_USAGE_STATS": "1",
}
LOOPBACK_TCP = {"UCX_TLS": "tcp", "UCX_NET_DEVICES": "lo"}


def preload_vllm(python: str) -> str:
    """Return ``python`` with vLLM imported, except in the RDMA guest, which adapts each engine as it starts."""
    layouts = "VLLM_KV_CACHE_LAYOUT", "VLLM_SSM_CONV_STATE_LAYOUT"
    late = "KVFERRY_", "UCX_", "VLLM_NIXL_", *layouts, "VLLM_SERVER_DEV_MODE", "VLLM_ALLOW_RUNTIME_", "VLLM_ENABLE_RESPONSES_"
    late += ("VLLM_HTTP_",)
    return python if "RDMA_VM" in os.environ else Preloaded(python, "tests.vllm.support.launchers.imports", late=late)


@dataclass(frozen=True, slots=True)
class Answer:
    """``tokens``: None where the request was aborted; ``params``: what it says to the engine that is to decode."""

    tokens: tuple[int, ...] | None
    params: dict[str, Any] | None
    num_cached: int = field(default=0, compare=False)  # The prompt's tokens that vLLM did not compute.


class Engine:
    """One vLLM, a process a rank, whose log lies beside that of ``daemon``. ``role`` is vLLM's kv_role, ``extra`` for the
    connector; ``events``: the endpoint where it tells of its KV; ``as_on_gpu``: daemons do not reach its memory."""

    def __init__(
        self,
        python: str,
        model: Path,
        daemon: Daemon,
        role: str,
        block_tokens: int,
        ranks: int = 1,
        attention: str | None = None,
        events: str = "",
        as_on_gpu: bool = False,
        overrides: dict[str, Any] | None = None,
        gpu_module: str = "tests.vllm.support.plugins.as_on_gpu",
        has_checksums: bool = False,
        **extra: object,
    ) -> None:
        transfer = {
            "kv_connector": "ConnectorAsOnGpu" if as_on_gpu else "KvferryConnector",
            "kv_connector_module_path": gpu_module if as_on_gpu else "kvferry.workers.vllm.connector",
            "kv_role": role,
            "kv_load_failure_policy": "recompute",
            "kv_connector_extra_config": extra,
            **({"enable_kv_checksum": True} if has_checksums else {}),
        }
        options = {
            "model": str(model),
            "dtype": "float32",
            "enforce_eager": True,
            "max_model_len": 1024,
            "max_num_seqs": 8,
            "max_num_batched_tokens": 256,
            "block_size": block_tokens,
            "attention_backend": attention,
            "num_gpu_blocks_override": 256,
            "tensor_parallel_size": ranks,
            **({} if as_on_gpu else {"async_scheduling": False}),
            "kv_transfer_config": transfer,
            "kv_events_config": {"enable_kv_cache_events": True, "endpoint": events} if events else None,
            **(overrides or {}),
        }
        self.log = daemon.log.with_suffix(".engine.log")
        self.process: asyncio.subprocess.Process
        self._command = (preload_vllm(python), "-m", "tests.vllm.support.launchers.engine_process", json.dumps(options))
        self._numbers = itertools.count()
        self._waiting: dict[str, asyncio.Future[Answer]] = {}
        self._reader: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Start it, again too; returns when it takes requests."""
        with self.log.open("ab") as errors:
            pipe = asyncio.subprocess.PIPE
            environment = os.environ | ENVIRONMENT
            self.process = await asyncio.create_subprocess_exec(
                *self._command, stdin=pipe, stdout=pipe, stderr=errors, env=environment
            )
        assert self.process.stdout is not None
        async with asyncio.timeout(START_SECONDS):
            line = await self.process.stdout.readline()
        assert line, f"the engine exited with status {await self.process.wait()}: {self.log.read_text()[-4000:]}"
        self._reader = asyncio.create_task(self._read())

    async def kill(self) -> None:
        """As it is; its requests are never answered."""
        if self._reader is not None:
            self._reader.cancel()
        for waiting in self._waiting.values():
            waiting.cancel()
        self._waiting.clear()
        if self.process.returncode is None:
            self.process.kill()
            await self.process.wait()
        self.process._transport.close()  # Its workers may keep the pipes open for longer than the test's event loop runs.
        await asyncio.sleep(0)

    async def ask(
        self, tokens: Sequence[int], max_tokens: int, params: dict[str, Any] | None = None, name: str = "", salt: str = ""
    ) -> Answer:
        name = name or str(next(self._numbers))
        asked = {"id": name, "tokens": list(tokens), "max_tokens": max_tokens, "params": params, "salt": salt}
        return await self._answer(name, asked)

    async def held_blocks(self) -> int:
        """How many blocks vLLM has given out, which are not merely cached."""
        name = str(next(self._numbers))
        answer = await self._answer(name, {"count": name})
        assert answer.tokens is not None
        return answer.tokens[0]

    async def digests(self) -> tuple[int, ...]:
        """One of each block's bytes, over all layers."""
        name = str(next(self._numbers))
        answer = await self._answer(name, {"digest": name})
        assert answer.tokens is not None
        return answer.tokens

    def abort(self, name: str) -> None:
        self._tell({"abort": name})

    def reload(self, checkpoint: Path) -> None:
        """Load other weights in place and reset the prefix cache."""
        self._tell({"reload": str(checkpoint)})
        self.forget()

    def forget(self) -> None:
        """Empty the prefix cache."""
        self._tell({"forget": True})

    async def _answer(self, name: str, command: dict[str, Any]) -> Answer:
        answer: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
        self._waiting[name] = answer
        self._tell(command)
        async with asyncio.timeout(_ANSWER_SECONDS):
            return await answer

    def _tell(self, command: dict[str, Any]) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(json.dumps(command).encode() + b"\n")

    async def _read(self) -> None:
        assert self.process.stdout is not None
        async for line in self.process.stdout:
            answer = json.loads(line)
            tokens = None if answer["tokens"] is None else tuple(answer["tokens"])
            waiting = self._waiting.pop(answer["id"], None)
            if waiting is not None and not waiting.done():
                waiting.set_result(Answer(tokens, answer["params"], answer.get("num_cached", 0)))
        for future in self._waiting.values():
            future.set_exception(AssertionError(f"the engine has ended: {self.log.read_text()[-4000:]}"))


@dataclass
class Pair:
    """A prefill and a decode engine, and their daemons. ``as_on_gpu``: the daemons do not reach the engines' memory."""

    prefill: Engine
    decode: Engine
    source: Daemon
    target: Daemon
    directory: EmbeddedDirectory
    as_on_gpu: bool = False

    async def ask(self, tokens: Sequence[int], max_tokens: int) -> Answer:
        """As a router does it: the prompt to one, with what that answers the same request to the other."""
        return await self.decode.ask(tokens, max_tokens, await self.compute(tokens))

    async def ask_at_once(self, tokens: Sequence[int], max_tokens: int, known: dict[str, Any], name: str = "") -> Answer:
        """As a router does it that knows from an earlier answer, ``known``, where the prefill engine's connector listens."""
        common = {"transfer_id": str(uuid.uuid4())}
        prefill = self.prefill.ask(tokens, 1, common | {"do_remote_decode": True})
        asked = known | common | {"do_remote_prefill": True, "do_remote_decode": False}
        _, answer = await asyncio.gather(prefill, self.decode.ask(tokens, max_tokens, asked, name))
        return answer

    async def early_and_single(self, known: Sequence[int], asked: Sequence[Sequence[int]]) -> tuple[list[Answer], list[Answer]]:
        """Answers to prompts that cross while they are computed, and those of one engine. ``known``: a prompt to learn from."""
        params = await self.compute(known)
        await self.decode.ask(known, 1, params)
        single = await asyncio.gather(*(self.prefill.ask(tokens, 12) for tokens in asked))
        self.prefill.forget()
        return await asyncio.gather(*(self.ask_at_once(tokens, 12, params) for tokens in asked)), single

    async def compute(self, tokens: Sequence[int]) -> dict[str, Any]:
        """The first step; what it says is for the second."""
        first = await self.prefill.ask(tokens, 1, {"do_remote_decode": True, "do_remote_prefill": False})
        assert first.params is not None
        return first.params

    async def all_free(self) -> bool:
        """Whether no block is held, by the engines or in the daemons' books."""
        held = [await engine.held_blocks() for engine in (self.prefill, self.decode)]
        return held == [0, 0] and await all_free(self.source) and await all_free(self.target)


@contextlib.asynccontextmanager
async def pair(
    python: str, model: Path, folder: Path, block_tokens: int = 32, attention: str | None = None, *, as_on_gpu: bool = False
) -> AsyncIterator[Pair]:
    """Both engines start at once. ``attention``: vLLM's name for the kernels, where it is not to choose."""

    def own(daemon: Daemon) -> dict[str, Any]:
        return {"socket_dir": str(daemon.socket_dir), "keep_seconds": KEEP_SECONDS}

    async with processes(folder, pool_bytes=POOL_BYTES) as daemons:
        roles = zip((daemons.source, daemons.target), ("kv_producer", "kv_consumer"), strict=True)
        prefill, decode = (
            Engine(python, model, daemon, role, block_tokens, attention=attention, as_on_gpu=as_on_gpu, **own(daemon))
            for daemon, role in roles
        )
        try:
            await asyncio.gather(prefill.start(), decode.start())
            yield Pair(prefill, decode, daemons.source, daemons.target, daemons.directory, as_on_gpu)
        finally:
            await asyncio.gather(prefill.kill(), decode.kill())


async def newest_handoffs(engines: Pair, count: int) -> tuple[HandoffRecord, ...]:
    found = (await engines.source.status()).handoffs[:count]
    assert len(found) == count
    return found
