"""SGLang's weight update for a model with tied embeddings."""

import pytest
import torch
from transformers import AutoModelForCausalLM

import kvferry
from tests.sglang.checks import PROMPTS, read_tokens
from tests.sglang.servers import Servers
from tests.tiny_models import tiny_llama


@pytest.fixture
def checkpoints(tmp_path):
    return [tiny_llama(tmp_path / f"model{seed}", seed, tie_word_embeddings=seed != 1) for seed in range(3)]


def test_model_with_tied_embeddings_refuses_untied_weights(checkpoints, tmp_path):
    old, untied, new = map(AutoModelForCausalLM.from_pretrained, checkpoints)
    with Servers(tmp_path, checkpoints[0]) as servers, kvferry.Client() as trainer:
        sidecar = servers.start_sidecar("engine", "--pool-bytes=1MiB")
        server = servers.start_sglang("engine", KVFERRY_SOCKET_DIR=str(sidecar.socket_dir)).wait()

        def update(version, model):
            payload = {"handle": trainer.publish_weights(version, model.state_dict())}
            server.post("/begin_weight_update").raise_for_status()
            response = server.post("/plugin_weight_update", handler="kvferry", payload=payload, weight_version=version)
            server.post("/end_weight_update").raise_for_status()
            return response.json()

        def check_tokens(reference):
            tokens = read_tokens(server.generate(PROMPTS[4]))
            assert tokens == reference(torch.tensor([PROMPTS[4] + tokens])).logits[0, -9:-1].argmax(-1).tolist()
            return tokens

        assert "uses its input embeddings as lm_head.weight" in update("untied", untied)["message"]
        before = check_tokens(old)
        assert update("tied", new)["success"]
        assert check_tokens(new) != before
