"""Updates an SGLang server's weights and checks which ones it then serves."""

import torch

from tests.sglang.support.checks import PROMPTS, read_tokens


def update(server, version, **payload):
    server.post("/begin_weight_update").raise_for_status()
    response = server.post("/plugin_weight_update", handler="kvferry", payload=payload, weight_version=version)
    server.post("/end_weight_update").raise_for_status()
    return response.json()


def check_tokens(server, reference):
    """Assert that the server generates the greedy tokens of the model ``reference``, and return them."""
    tokens = read_tokens(server.generate(PROMPTS[4]))
    assert tokens == reference(torch.tensor([PROMPTS[4] + tokens])).logits[0, -9:-1].argmax(-1).tolist()
    return tokens
