"""Fake vLLM and SGLang servers whose weights can be updated, with the engines' own routes and kvferry's real middleware."""

import asyncio
from pathlib import Path

import numpy as np
from aiohttp import web
from safetensors.numpy import load_file, save_file

from kvferry.common.protocol.trails import FEATURES_HEADER, Feature
from kvferry.common.protocol.wanted_weights import CONTROL_PATH, PATH, REVISION_HEADER
from kvferry.common.protocol.weight_status import CHECKPOINT_VERSION, WEIGHTS_HEADER, WeightStatus
from kvferry.workers.client.manifest import Handle
from kvferry.workers.client.outline import TensorType, encode_outline
from kvferry.workers.vllm.identity.control import ControlMiddleware
from kvferry.workers.wanted_weights import WantedWeightsMiddleware
from tests.fakes.sglang import FakeSglang
from tests.fakes.vllm import FakeVllm


def write_checkpoint(directory: Path, content: int) -> str:
    directory.mkdir(exist_ok=True)
    save_file({"weight": np.array([content])}, directory / "model.safetensors")
    return str(directory)


def describe_handle(version: str, *names: str) -> str:
    """Return a handle of tensors like that of :func:`write_checkpoint`. It cannot be fetched."""
    outline = encode_outline(dict.fromkeys(names, TensorType("int64", (1,))))
    return str(Handle(version, "nonce", 0, 1, ("trainer",), outline))


def _read_content(checkpoint):
    return int(load_file(Path(checkpoint) / "model.safetensors")["weight"][0])


class UpdatableEngine:
    """An engine of the model ``m``.

    Attributes:
        content: The number in the checkpoint that it has loaded.
        served: The content with which it has run each request.
        calls: The pauses, loads and resumes that it has received.
        gate: A load waits for this event.
        load_error: If set, a load fails with it and changes nothing.
        is_damaged_by_failure: A failed load leaves vLLM with unknown weights instead.
    """

    def __init__(self, engine, role, kept):
        self.is_vllm = engine == "vllm"
        self.inner = FakeVllm(kept) if self.is_vllm else FakeSglang(role)
        self.inner.models = ("m",)
        self.served = []
        self.calls = []
        self.gate = asyncio.Event()
        self.gate.set()
        self.load_error = ""
        self.is_damaged_by_failure = False
        self.is_down = False
        self.url = ""
        self.restart()

    def restart(self, checkpoint="", start_only_format=""):
        self.content = _read_content(checkpoint) if checkpoint else 0
        self.version = ""
        self.is_paused = False
        self.is_asleep = False
        self.is_damaged = False
        self._middleware = WantedWeightsMiddleware(
            ControlMiddleware(_respond_empty, _VllmEngines(self), is_open=True), checkpoint, start_only_format=start_only_format
        )

    async def handle(self, request):
        if self.is_down:
            return web.Response(status=502)
        if request.path in (PATH, CONTROL_PATH):
            start, body = await self._call_middleware(request)
            return web.Response(status=start["status"], body=body["body"])
        if request.path in ("/health", "/ready"):
            return await self._report(request)
        if (response := await self._control(request)) is not None:
            return response
        self.inner.paused = self.is_paused
        self.inner.info = {"served_model_name": "m", "data": [{"id": "m"}], "weight_version": self.version or "default"}
        if request.path == "/v1/completions" and "x-request-id" in request.headers:
            self.served.append("paused" if self.is_paused else self.content)
        return await self.inner.handle(request)

    async def _report(self, request):
        start, _ = await self._call_middleware(request)
        headers = {REVISION_HEADER: dict(start["headers"])[REVISION_HEADER.encode()].decode()}
        if not self.is_vllm:
            # During a pause, SGLang's /health fails too, because it runs a forward pass.
            return web.Response(status=503 if self.is_paused else 200, headers=headers | {FEATURES_HEADER: Feature.SAMPLES})
        version = f"version:{self.version}" if self.version else CHECKPOINT_VERSION
        status = WeightStatus(version, checkpoint="" if self.version else f"{self.content:04x}")
        if self.is_damaged:
            status = WeightStatus()
        return web.Response(headers=headers | {WEIGHTS_HEADER: status.encode()})

    async def _control(self, request):
        match request.path:
            case "/pause_generation":
                self.pause((await request.json())["mode"])
            case "/continue_generation":
                self.resume()
            case "/update_weights_from_disk":
                body = await request.json()
                try:
                    await self.load(body["model_path"], body["weight_version"])
                except RuntimeError as error:
                    return web.json_response({"message": str(error)}, status=400)
            case _:
                return None
        return web.json_response({})

    def pause(self, mode):
        self.calls.append(f"pause {mode}")
        self.is_paused = True

    def resume(self):
        self.calls.append("resume")
        self.is_paused = False

    async def load(self, path, version):
        self.calls.append("load")
        await self.gate.wait()
        if self.load_error:
            self.is_damaged = self.is_damaged_by_failure
            raise RuntimeError(self.load_error)
        self.is_damaged = False
        self.content = _read_content(path)
        self.version = version

    async def _call_middleware(self, request):
        messages = []

        async def receive():
            return {"body": await request.read()}

        async def send(message):
            messages.append(message)

        headers = [(name.lower(), value) for name, value in request.raw_headers]
        await self._middleware({"type": "http", "path": request.path, "headers": headers}, receive, send)
        return messages


class _VllmEngines:
    def __init__(self, engine):
        self._engine = engine

    async def is_asleep(self):
        return self._engine.is_asleep

    async def is_paused(self):
        return self._engine.is_paused

    async def is_broken(self):
        return False

    async def pause(self, mode):
        self._engine.pause(mode)

    async def resume(self):
        self._engine.resume()

    async def call_ranks(self, method, checkpoint="", version=""):
        if method == "kvferry_load_checkpoint":
            await self._engine.load(checkpoint, "")
        else:
            self._engine.version = version
        return [{}]


async def _respond_empty(_scope, _receive, send):
    await send({"type": "http.response.start", "status": 200, "headers": []})
    await send({"type": "http.response.body", "body": b""})
