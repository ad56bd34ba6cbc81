"""KV follows the content of LoRA adapters. The reference is transformers, on a model that has the adapter merged in."""

import json
import random
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import save
from transformers import AutoModelForCausalLM

from tests.fakes import verify
from tests.fakes.agent_streams import TEXT, build_case
from tests.sglang.support.checks import PAGE_BYTES, Pair, assert_idle, count_sent_bytes, generate_with_retraction, read_tokens
from tests.sglang.support.rollouts import list_tokens, send_trail
from tests.sglang.support.servers import ADMIN_KEY, http, wait_until

RANK = 8
MODULES = ("q_proj", "k_proj", "v_proj")
NUM_STORED = 288  # the full pages of a 300-token prompt


class Adapter:
    def __init__(self, model, seed):
        generator = torch.Generator().manual_seed(seed)
        self._tensors = {}
        self._merged = AutoModelForCausalLM.from_pretrained(model).requires_grad_(requires_grad=False)
        for name, module in self._merged.named_modules():
            if name.endswith(MODULES):
                shapes = (RANK, module.in_features), (module.out_features, RANK)
                a, b = (0.2 * torch.randn(shape, generator=generator) for shape in shapes)
                self._tensors |= {f"base_model.model.{name}.lora_A.weight": a, f"base_model.model.{name}.lora_B.weight": b}
                module.weight.add_(b @ a)

    def write(self, directory):
        """Overwrite the files in place, as ``cp`` does."""
        directory.mkdir(exist_ok=True)
        config = {"peft_type": "LORA", "r": RANK, "lora_alpha": RANK, "target_modules": MODULES}
        (directory / "adapter_config.json").write_text(json.dumps(config))
        (directory / "adapter_model.safetensors").write_bytes(save(self._tensors))
        return directory

    def check(self, prompt, response):
        """Assert that the tokens are this adapter's, and return the number of prompt tokens that came from the store."""
        tokens = read_tokens(response)
        assert tokens == self._merged(torch.tensor([prompt + tokens])).logits[0, len(prompt) - 1 : -1].argmax(-1).tolist()
        return (response.json()["meta_info"].get("cached_tokens_details") or {}).get("storage", 0)


def make_prompt(seed, length=300):
    return random.Random(seed).choices(range(256), k=length)


def load(server, name, directory):
    server.post("/unload_lora_adapter", lora_name=name)
    server.post("/load_lora_adapter", lora_name=name, lora_path=str(directory)).raise_for_status()


@pytest.fixture(scope="module")
def rig(servers, model):
    """A pair that has ``old`` as "fixed", from different directories. The prefill instance also has it as "ad", and a store."""
    old = Adapter(model, 1)
    new = Adapter(model, 2)
    root = servers.directory
    flags = ("--lora-backend=torch_native", "--lora-paths")
    paths = (f"{name}={old.write(root / name)}" for name in ("fixed", "ad"))
    router = servers.start_router("router")
    prefill = servers.start_instance("prefill", "prefill", *flags, *paths, has_store=True, router=router)
    decode = servers.start_instance(
        "decode",
        "decode",
        "--disaggregation-decode-enable-radix-cache",
        *flags,
        f"fixed={old.write(root / 'copy')}",
        router=router,
    )
    servers.verify_fleet(prefill, decode)
    pair = Pair(prefill.wait(), decode.wait())
    return SimpleNamespace(prefill=prefill, decode=decode, pair=pair, router=router, old=old, new=new, root=root)


def count_hits(rig, name, adapter, prompt):
    """Generate from empty local caches, check the tokens and the transfer, and return the number of tokens from the store."""
    for server in rig.prefill, rig.decode:
        wait_until(lambda server=server: server.post("/flush_cache").is_success, "the cache is flushed")
    sent = count_sent_bytes(rig.prefill)
    num_hits = adapter.check(prompt, rig.pair.generate(prompt, lora_path=name))
    wait_until(lambda: count_sent_bytes(rig.prefill) - sent == 19 * PAGE_BYTES, "the hand-off is counted", 10)
    return num_hits


@pytest.mark.healthy_fleet
def test_server_restarted_on_replaced_lora_files_does_not_hit_older_kv(rig):
    prompt = make_prompt("restart")
    directory = rig.root / "ad"
    load(rig.decode, "ad", rig.root / "copy")
    wait_until(lambda: count_hits(rig, "ad", rig.old, prompt) == NUM_STORED, "the prefix is stored")
    rig.prefill.kill()
    load(rig.decode, "ad", rig.new.write(directory))
    rig.prefill.start().wait()
    wait_until(lambda: rig.pair.generate([1]).is_success, "the pair serves again")
    assert count_hits(rig, "ad", rig.new, prompt) == 0
    assert count_hits(rig, "fixed", rig.old, prompt) == NUM_STORED


def test_store_hits_depend_on_the_content_of_a_reloaded_lora_adapter(rig, tmp_path):
    def reload(name, adapter):
        for server in rig.prefill, rig.decode:
            load(server, name, adapter.write(tmp_path / name))

    prompt = make_prompt("reload")
    reload("first", rig.old)
    wait_until(lambda: count_hits(rig, "first", rig.old, prompt) == NUM_STORED, "the prefix is stored")
    reload("first", rig.new)
    assert count_hits(rig, "first", rig.new, prompt) == 0
    reload("second", rig.old)
    assert count_hits(rig, "second", rig.old, prompt) == NUM_STORED


def test_lora_adapter_that_differs_between_instances_fails_only_its_own_requests(rig, tmp_path):
    prompt = make_prompt("rolling")
    load(rig.prefill, "rolling", rig.root / "copy")
    load(rig.decode, "rolling", rig.new.write(tmp_path))
    with ThreadPoolExecutor(8) as pool:
        responses = list(pool.map(lambda name: rig.pair.generate(prompt, lora_path=name), ["rolling", "fixed"] * 4))
    for refused, served in zip(responses[::2], responses[1::2], strict=True):
        assert "the instances have different LoRA adapters" in refused.text
        rig.old.check(prompt, served)
    assert_idle(rig.prefill, rig.decode)
    load(rig.prefill, "rolling", tmp_path)
    rig.new.check(prompt, rig.pair.generate(prompt, lora_path="rolling"))


def test_overwritten_files_do_not_change_a_loaded_adapter(rig, tmp_path):
    prompt = make_prompt("overwritten")
    for server in rig.prefill, rig.decode:
        load(server, "mapped", rig.old.write(tmp_path / "mapped"))
    rig.old.check(prompt, rig.pair.generate(prompt, lora_path="mapped"))
    rig.new.write(tmp_path / "mapped")
    for number in range(8):  # These take all of SGLang's slots, so it must copy the first adapter to the device again.
        for server in rig.prefill, rig.decode:
            load(server, f"filler-{number}", rig.root / "copy")
        read_tokens(rig.pair.generate([1], 2, lora_path=f"filler-{number}"))
    rig.old.check(prompt, rig.pair.generate(prompt, lora_path="mapped"))


def test_retracted_request_is_prefilled_again_with_its_adapter(rig):
    prompt = make_prompt("retracted", 40)
    sent = count_sent_bytes(rig.prefill)
    fields = {"lora_path": "fixed", "extra_key": "mine", "cache_salt": "salt"}
    rig.old.check(prompt, generate_with_retraction(rig.prefill, rig.decode, prompt, 40, **fields))
    wait_until(lambda: count_sent_bytes(rig.prefill) - sent >= 6 * PAGE_BYTES, "both hand-offs are counted", 10)


def test_adapter_that_a_router_has_loaded_is_restored_by_its_successor(rig, servers, tmp_path, monkeypatch):
    def is_listed():
        return "managed" in [card["id"] for card in rig.decode.get("/v1/models").json()["data"]]

    def call(path, **body):
        headers = {"x-kvferry-key": verify.ADMIN_KEY}
        return http.post(router.url + path, json={"lora_name": "managed", **body}, headers=headers)

    monkeypatch.setenv("SGLANG_ADMIN_API_KEY", ADMIN_KEY)
    flags = "--engine=sglang", f"--prefill={rig.prefill.url}", f"--decode={rig.decode.url}", f"--admin-key={verify.ADMIN_KEY}"
    router = servers.start_router("adapter-router", *flags).wait()
    path = str(rig.new.write(tmp_path))
    assert call("/load_lora_adapter", lora_path=path).json()["success"]
    repeated = call("/load_lora_adapter", lora_path=path)
    assert (repeated.status_code, repeated.json()["success"]) == (400, False)
    router.kill()
    rig.decode.post("/unload_lora_adapter", lora_name="managed").raise_for_status()
    router.start().wait()
    wait_until(is_listed, "the adapter is loaded again")
    prompt = make_prompt("managed", 40)
    rig.new.check(prompt, router.generate(prompt, lora_path="managed"))
    assert call("/unload_lora_adapter").json()["success"]
    assert not is_listed()
    router.kill()


def test_router_runs_the_adapter_for_its_bare_name(rig):
    def complete(path, model, **fields):
        return http.post(rig.router.url + path, json={"model": model, "temperature": 0, "max_tokens": 8, **fields})

    prompt = make_prompt("bare", 40)
    messages = [{"role": "user", "content": "Hello"}]
    wait_until(lambda: rig.router.generate(prompt, lora_path="fixed").is_success, "the router serves the adapter")
    base = rig.decode.get("/v1/models").json()["data"][0]["id"]
    rig.old.check(prompt, rig.router.generate(prompt, model="fixed"))
    for path, output, fields in [
        ("/v1/completions", "choices", {"prompt": prompt}),
        ("/v1/chat/completions", "choices", {"messages": messages}),
        ("/v1/messages", "content", {"messages": messages}),
    ]:
        bare, qualified, plain = (complete(path, model, **fields).json()[output] for model in ("fixed", f"{base}:fixed", base))
        assert bare == qualified != plain, path
    assert complete("/v1/responses", "fixed", input="Hello").status_code == 400


def test_retracted_request_does_not_continue_on_another_adapter(rig, tmp_path):
    for server in rig.prefill, rig.decode:
        load(server, "swapped", rig.root / "copy")

    def swap():
        load(rig.prefill, "swapped", rig.new.write(tmp_path))

    response = generate_with_retraction(rig.prefill, rig.decode, [1, 2, 3], 40, while_paused=swap, lora_path="swapped")
    assert "the instances have different LoRA adapters" in response.text
    assert_idle(rig.prefill, rig.decode)


def test_stream_resumes_only_on_a_lora_adapter_with_the_same_content(rig):
    def install(adapter):
        for server in rig.prefill, rig.decode:
            load(server, "rolling", adapter.write(rig.root / "rolling"))

    case = build_case(TEXT, 24, lora_path="rolling", ignore_eos=True)
    install(rig.old)
    records = send_trail(rig.prefill, rig.decode, case)
    install(rig.new)
    assert send_trail(rig.prefill, rig.decode, case, records[:1]) == "adapter"
    install(rig.old)
    assert list_tokens(send_trail(rig.prefill, rig.decode, case, records[:1])) == list_tokens(records[1:])
