"""What the tests of Dynamo and Ray Serve share: their interpreters, the engines' settings, prompts and checks."""

import os
import random
import string

from tests.vllm.support.engines import ENVIRONMENT as VLLM_ENVIRONMENT

DYNAMO_PYTHON = os.environ.get("KVFERRY_DYNAMO_PYTHON", "")
RAY_PYTHON = os.environ.get("KVFERRY_RAY_PYTHON", "")

BLOCK_TOKENS = 32
BLOCK_BYTES = BLOCK_TOKENS * 3 * 2 * 2 * 32 * 4  # layers, K and V, heads, head size, float32
ENGINE_OPTIONS = {
    "dtype": "float32",
    "enforce_eager": True,
    "max_model_len": 1024,
    "max_num_seqs": 8,
    "max_num_batched_tokens": 256,
    "block_size": BLOCK_TOKENS,
    "num_gpu_blocks_override": 256,
}
ENGINE_FLAGS = [f"--{name.replace('_', '-')}" + ("" if value is True else f"={value}") for name, value in ENGINE_OPTIONS.items()]
ENVIRONMENT = VLLM_ENVIRONMENT | {
    "GLOO_SOCKET_IFNAME": "lo",
    "TORCHDYNAMO_DISABLE": "1",  # torch's compiler, which has nothing to do with NVIDIA Dynamo
    "UCX_NET_DEVICES": "lo",
}


def _draw_text(length):
    return "".join(random.Random(length).choices(string.ascii_letters, k=length))


# A token is a byte. The prompts are shorter than a block, a whole number of blocks, and longer than a step.
PROMPTS = [_draw_text(length) for length in (20, 96, 300)]
CHAT = [{"role": "user", "content": _draw_text(150)}]
NUM_BLOCKS = 1 + 3 + 10 + 6  # The chat template adds 19 tokens.
NUM_FULL_BLOCKS = 0 + 3 + 9 + 5
GREEDY = {"model": "tiny", "temperature": 0, "max_tokens": 8}


def generate_all(server, read_tokens, **fields):
    """Return the tokens with which ``server`` continues each of PROMPTS, and then CHAT."""
    requests = [("/v1/completions", {"prompt": prompt}) for prompt in PROMPTS] + [("/v1/chat/completions", {"messages": CHAT})]
    responses = [server.post(path, **GREEDY, **body, **fields) for path, body in requests]
    assert all(response.is_success for response in responses), [response.text for response in responses]
    return [read_tokens(response.json()) for response in responses]


def generate_with_vllm_api(server):
    return generate_all(server, lambda response: response["choices"][0]["token_ids"], return_token_ids=True)


def count_stored_blocks(router):
    """Return the number of blocks in each instance's store, as the dashboard of ``router`` lists them."""
    instances = router.post("/admin/api/ListInstances").json()["instances"]
    return {each["name"]: sum(tier["counts"]["cached"] for tier in each["tiers"]) for each in instances}
