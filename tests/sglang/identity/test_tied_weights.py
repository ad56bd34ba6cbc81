"""SGLang's weight update for a model with tied embeddings."""

import pytest
from transformers import AutoModelForCausalLM

import kvferry
from tests.sglang.support.servers import Servers
from tests.sglang.support.weight_updates import check_tokens, update
from tests.support.tiny_models import tiny_llama


@pytest.fixture
def checkpoints(tmp_path):
    return [tiny_llama(tmp_path / f"model{seed}", seed, tie_word_embeddings=seed != 1) for seed in range(3)]


def test_model_with_tied_embeddings_refuses_untied_weights(checkpoints, tmp_path):
    old, untied, new = map(AutoModelForCausalLM.from_pretrained, checkpoints)
    with Servers(tmp_path, checkpoints[0]) as servers, kvferry.Client() as trainer:
        sidecar = servers.start_sidecar("engine", "--pool-bytes=1MiB")
        server = servers.start_sglang("engine", KVFERRY_SOCKET_DIR=str(sidecar.socket_dir)).wait()

        assert (
            "uses its input embeddings as lm_head.weight"
            in update(server, "untied", handle=trainer.publish_weights("untied", untied.state_dict()))["message"]
        )
        before = check_tokens(server, old)
        assert update(server, "tied", handle=trainer.publish_weights("tied", new.state_dict()))["success"]
        assert check_tokens(server, new) != before
