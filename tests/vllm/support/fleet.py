"""A router and real ``vllm serve`` instances with sidecars and stores, driven over HTTP as an operator would."""

import contextlib
import json
import random
import re
import shutil
from dataclasses import dataclass
from pathlib import Path

import httpx
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM

from kvferry.control import Empty, ListPrompts
from kvferry.kvstore.directory import EmbeddedDirectory
from kvferry.proto.codec import api, rpc
from tests.fakes.vllm import router_process
from tests.support.daemons import Daemon, directory_server, eventually
from tests.support.tiny_models import VOCAB_SIZE, tiny_llama
from tests.vllm.support.engines import POOL_BYTES
from tests.vllm.support.servers import fetched, list_logs, minimal_config, ready, serving
from tests.vllm.support.verifying import verify_fleet

NUM_OUTPUT_TOKENS = 8
_GREEDY = {"model": "tiny", "max_tokens": NUM_OUTPUT_TOKENS, "temperature": 0, "ignore_eos": True, "return_token_ids": True}
_NOTABLE = re.compile(r"WARNING|ERROR|kvferry|weights|hand-off|sidecar")
_FLAGS = (
    "--enable-prompt-tokens-details",
    "--enable-prompt-embeds",
    "--worker-extension-cls=tests.vllm.support.plugins.trainer_extension.TrainerExtension",
    '--weight-transfer-config={"backend": "file"}',
)


def make_prompts(seed, count=3, length=200):
    rng = random.Random(seed)
    return [[rng.randrange(VOCAB_SIZE) for _ in range(length)] for _ in range(count)]


def expected_tokens(checkpoint, prompts):
    """Return transformers' greedy output for each prompt: a reference that involves neither vLLM nor any KV cache."""
    model = AutoModelForCausalLM.from_pretrained(checkpoint)
    tokens = torch.tensor(prompts)
    with torch.inference_mode():
        for _ in range(NUM_OUTPUT_TOKENS):
            tokens = torch.cat((tokens, model(tokens, use_cache=False).logits[:, -1:].argmax(-1)), dim=1)
    return tokens[:, -NUM_OUTPUT_TOKENS:].tolist()


@contextlib.contextmanager
def edited_copy(checkpoint, directory):
    """Copy a checkpoint to ``directory`` and yield its tensors for editing."""
    shutil.copytree(checkpoint, directory)
    tensors = {name: tensor.clone() for name, tensor in load_file(checkpoint / "model.safetensors").items()}
    yield tensors
    save_file(tensors, directory / "model.safetensors", {"format": "pt"})


def make_adapter(checkpoint, directory, seed):
    """Write a LoRA adapter to ``directory``, and return a checkpoint that has it merged in."""
    generator = torch.Generator().manual_seed(seed)
    rank = 8
    adapter = {}
    merged = directory.with_name(f"{directory.name}-merged-{seed}")
    with edited_copy(checkpoint, merged) as tensors:
        for name, weight in tensors.items():
            if name.endswith(("k_proj.weight", "v_proj.weight")):
                a, b = (0.2 * torch.randn(shape, generator=generator) for shape in ((rank, weight.shape[1]), (len(weight), rank)))
                prefix = f"base_model.model.{name.removesuffix('.weight')}"
                adapter |= {f"{prefix}.lora_A.weight": a, f"{prefix}.lora_B.weight": b}
                weight.add_(b @ a)
    directory.mkdir(exist_ok=True)
    (directory / "adapter_model.safetensors").unlink(missing_ok=True)  # vLLM may have the old file mapped
    save_file(adapter, directory / "adapter_model.safetensors")
    config = {"peft_type": "LORA", "r": rank, "lora_alpha": rank, "target_modules": ["k_proj", "v_proj"]}
    (directory / "adapter_config.json").write_text(json.dumps(config))
    return merged


async def holds_blocks(http, url=""):
    """Return whether an instance's metrics show allocated KV blocks."""
    metrics = (await http.get(f"{url}/metrics")).text
    return any(map(float, re.findall(r"\nvllm:kv_cache_usage_perc\{.*\} (\S+)", metrics)))


@dataclass
class Server:
    """An OpenAI endpoint: the router, or a vLLM with its log and sidecar."""

    http: httpx.AsyncClient
    log: Path | None = None
    sidecar: Daemon | None = None

    async def call_store(self, method, request):
        async with rpc.connect(rpc.with_route(self.sidecar.info.control, "store0")) as channel:
            return await rpc.call(channel, method, request, 30, "store")

    async def store_status(self):
        return await self.call_store(api.GET_STATUS, Empty())

    async def post(self, path, headers=None, **body):
        response = await self.http.post(path, json=body, headers=headers)
        assert response.is_success, response.text
        return response

    async def complete(self, prompt, **fields):
        return (await self.post("/v1/completions", **{**_GREEDY, "prompt": prompt, **fields})).json()

    async def generate(self, prompts, **fields):
        return [(await self.complete(prompt, **fields))["choices"][0]["token_ids"] for prompt in prompts]

    async def prefill(self, prompt, **fields):
        """Run the prefill half of a split request, and return the ``kv_transfer_params`` for the decode half."""
        response = await self.complete(prompt, max_tokens=1, kv_transfer_params={"do_remote_decode": True}, **fields)
        return response["kv_transfer_params"]

    async def rpc(self, method, **kwargs):
        await self.post("/collective_rpc", method=method, kwargs=kwargs)

    async def reset_prefix_cache(self, query=""):
        """Wait until no block is held, which a reset would enforce by ending hand-offs, and then reset the cache."""

        async def is_reset():
            if "reset_running_requests" not in query and await holds_blocks(self.http):
                return False
            return (await self.post(f"/reset_prefix_cache{query}")).json()["success"]

        await eventually(is_reset, "reset", 30)

    async def reload(self, checkpoint, *, reset=True):
        await self.rpc("reload_weights", weights_path=str(checkpoint))
        if reset:
            await self.reset_prefix_cache()

    async def stream_weights(self, checkpoint, *, reverse=False, reset=True):
        await self.post("/start_weight_update")
        await self.post("/update_weights", update_info={"file": str(checkpoint / "model.safetensors"), "reverse": reverse})
        await self.post("/finish_weight_update")
        if reset:
            await self.reset_prefix_cache()

    async def read_counter(self, name):
        return await fetched(str(self.http.base_url).rstrip("/"), name)

    @contextlib.asynccontextmanager
    async def counts(self, **expected):
        """Assert by how much the connector's counters grow: ``received=3`` is ``vllm:kvferry_received_prompts_total``."""

        async def read():
            return {name: await self.read_counter(f"kvferry_{name}_prompts") for name in expected}

        before = await read()
        starts = {log: log.stat().st_size for log in list_logs()}
        yield
        actual = {name: int(count - before[name]) for name, count in (await read()).items()}
        assert actual == expected, (
            f"{self.log or self.http.base_url}: counted {actual}, expected {expected}\n{_quote_logs(starts)}"
        )


def _quote_logs(starts):
    """Return the connector's lines and all warnings that the logs have gained since the offsets in ``starts``."""
    lines = []
    for log, start in sorted(starts.items()):
        gained = log.read_bytes()[start:].decode(errors="replace").splitlines()
        lines += [f"{log.name}: {line}" for line in gained if _NOTABLE.search(line)][-20:]
    return "\n".join(lines)


@dataclass
class Fleet:
    """``prefill`` and ``decode`` are behind ``router`` and start on the checkpoint ``old``, as ``dummy`` does with
    ``--load-format dummy``. ``newcomer`` starts on ``new``. All stores share one directory."""

    old: Path
    new: Path
    router: Server
    prefill: Server
    decode: Server
    dummy: Server
    newcomer: Server
    directory: EmbeddedDirectory

    async def wait_until_listed(self, server, num_blocks):
        """Wait until a server's store has at least ``num_blocks``, and the directory has the end of each of its prefixes."""

        async def is_listed():
            status = await server.store_status()
            stored = await server.call_store(api.LIST_PROMPTS, ListPrompts("", 1000))
            ends = {prompt.key for prompt in stored.prompts}
            listed = {holder.address: set(holder.keys) for holder in await self.directory.locate_each(list(ends))}
            return status.pool.cached >= num_blocks and listed.get(status.info.address) == ends

        await eventually(is_listed, "the directory lists the stored blocks", 60)

    @property
    def pair(self):
        return self.prefill, self.decode


@contextlib.asynccontextmanager
async def start_fleet(folder):
    old, new = (tiny_llama(folder / name, seed, head_dim=32) for seed, name in enumerate(("old", "new")))
    plans = {
        "prefill": (old, "--enable-lora"),
        "decode": (old, "--enable-lora"),
        "dummy": (old, "--load-format=dummy"),
        "newcomer": (new,),
    }
    socket = folder / "directory.sock"
    async with directory_server(socket, knows_blocks=True) as directory, contextlib.AsyncExitStack() as stack:
        servers = {}
        urls = {}
        for name, (model, *flags) in plans.items():
            sidecar = Daemon(name, folder, f"unix:{socket}", f"--store-bytes={POOL_BYTES}", pool_bytes=POOL_BYTES)
            stack.push_async_callback(sidecar.close)
            await sidecar.ready(directory)
            log = folder / f"{name}.serve.log"
            transfer = minimal_config(sidecar)
            urls[name] = await stack.enter_async_context(serving(model, log, transfer, *_FLAGS, *flags))
            no_reuse = httpx.Limits(max_keepalive_connections=0)  # vLLM closes idle connections, which would race with a request
            http = await stack.enter_async_context(
                httpx.AsyncClient(base_url=urls[name], timeout=120, trust_env=False, limits=no_reuse)
            )
            servers[name] = Server(http, log, sidecar)
        await ready(list(urls.values()))
        await verify_fleet([urls["prefill"]], [urls["decode"]])
        router = await stack.enter_async_context(router_process([urls["prefill"]], [urls["decode"]]))
        yield Fleet(old, new, Server(router), **servers, directory=directory)
