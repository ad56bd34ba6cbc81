"""SGLang loads weights that the Python client has published."""

from transformers import AutoModelForCausalLM

import kvferry
from tests.sglang.support.servers import http
from tests.sglang.support.weight_updates import check_tokens, update
from tests.support.tiny_models import tiny_llama


def test_all_ranks_load_published_weights_or_none_does(servers, model, tmp_path):
    sidecar = servers.start_sidecar("engine", "--pool-bytes=1MiB")
    server = servers.start_sglang("engine", tp_size=2, KVFERRY_SOCKET_DIR=str(sidecar.socket_dir))
    old, new = map(AutoModelForCausalLM.from_pretrained, (model, tiny_llama(tmp_path, seed=1)))

    with kvferry.Client() as trainer:
        handle = trainer.publish_weights("step-1", new.state_dict())
        assert http.post(f"{server.wait().url}/plugin_weight_update", json={"handler": "kvferry"}).status_code in (401, 403)
        assert "invalid weights handle" in update(server, "step-1")["message"]
        with kvferry.Client(address=sidecar.socket_dir, local_rank=1) as other, other.open_weights(handle):
            assert "local_rank" in update(server, "step-1", handle=handle)["message"]  # Only the second rank cannot fetch.
        before = check_tokens(server, old)
        assert update(server, "step-1", handle=handle)["received_tensor_counts"] == [len(new.state_dict())] * 2
        assert check_tokens(server, new) != before
        assert update(server, "step-2", handle=trainer.publish_weights("step-2", old.state_dict()))["success"]
        check_tokens(server, old)
    assert server.get("/model_info").json()["weight_version"] == "step-2"
