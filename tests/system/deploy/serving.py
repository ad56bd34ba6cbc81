"""The engine settings and the checks that the chart and compose tests share."""

import json
import re
import ssl

import httpx
import pytest

from tests.system.deploy.helm import decode
from tests.system.deploy.runtime import ENGINE_PYTHONS

needs_vllm = pytest.mark.skipif(not ENGINE_PYTHONS["vllm"], reason="vLLM is not installed: run make test-deploy")
VLLM_ARGS = ["--dtype=float32", "--enforce-eager", "--max-model-len=1024", "--block-size=32", "--num-gpu-blocks-override=256"]
CPU_ENVIRONMENT = {
    "GLOO_SOCKET_IFNAME": "lo",
    "HF_HUB_OFFLINE": "1",
    "OMP_NUM_THREADS": "1",
    "VLLM_CPU_KVCACHE_SPACE": "1",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "VLLM_NO_USAGE_STATS": "1",
}


def connect(address, hostname, ca, key):
    """Return a client for the router at ``address``, whose certificate must be valid for ``hostname``."""
    trust = ssl.create_default_context(cadata=ca)
    trust.verify_flags |= ssl.VERIFY_X509_STRICT
    return httpx.Client(
        base_url=f"https://{address}:8000",
        verify=trust,
        headers={"authorization": f"Bearer {key}"},
        event_hooks={"request": [lambda request: request.extensions.update(sni_hostname=hostname)]},
        trust_env=False,
        timeout=300,
    )


def check_serving(runtime, http, model, path, prompt):
    """Require that the router needs a key, hands KV off over ``path``, and returns the text that Transformers generates.

    With ``path`` None, it must hand nothing off. Return the number of tokens in the prompt.
    """
    from transformers import AutoModelForCausalLM, AutoTokenizer

    def count_handoffs():
        pattern = rf'^kvferry_handoffs_total{{.*path="{path or ".*"}".*}} (\S+)'
        return sum(map(float, re.findall(pattern, http.get("/metrics").text, re.MULTILINE)))

    before = count_handoffs()
    body = {"model": "tiny", "prompt": prompt, "max_tokens": 8, "temperature": 0}
    assert http.post("/v1/completions", json=body, headers={"authorization": "Bearer wrong"}).status_code == 401
    response = http.post("/v1/completions", json=body)
    assert response.is_success, response.text
    tokenizer = AutoTokenizer.from_pretrained(model)
    inputs = tokenizer(prompt, return_tensors="pt")
    output = AutoModelForCausalLM.from_pretrained(model).generate(**inputs, max_new_tokens=8, do_sample=False)
    expected = tokenizer.decode(output[0, inputs.input_ids.shape[1] :], skip_special_tokens=True)
    # Engines differ in whether they return an incomplete last character.
    assert response.json()["choices"][0]["text"].rstrip("\ufffd") == expected.rstrip("\ufffd") != ""
    if path:
        runtime.wait_for(lambda: count_handoffs() > before, f"a hand-off over {path}", 60)
    else:
        assert count_handoffs() == before
    return inputs.input_ids.shape[1]


def count_engine_blocks(http, tier_name="engine"):
    """Return how many blocks the router knows in a tier of each instance. Needs an admin key."""
    instances = http.post("/admin/api/ListInstances", json={}).raise_for_status().json()["instances"]
    return {
        each["name"]: sum(tier["counts"].get("cached", 0) for tier in each["tiers"] if tier["tier"] == tier_name)
        for each in instances
    }


def check_stream_survives(http, delete, num_tokens=950, **body):
    """Require that a long response completes although ``delete`` deletes its decode pod after the first token."""
    body |= {"model": "tiny", "prompt": "drain " * 10, "max_tokens": num_tokens, "ignore_eos": True}
    body |= {"stream": True, "stream_options": {"include_usage": True}}
    with http.stream("POST", "/v1/completions", json=body) as response:
        events = filter(None, response.raise_for_status().iter_lines())
        next(events)
        assert "has drained:" in delete()
        *_, usage, end = events
    assert (json.loads(usage.removeprefix("data: "))["usage"]["completion_tokens"], end) == (num_tokens, "data: [DONE]")


def mount_update(values, directory):
    """Save new weights in ``directory``, and add it to the engines' volumes in ``values``."""
    from tests.support.tiny_models import tiny_llama

    tiny_llama(directory, seed=1, head_dim=32)
    for path in (directory, *directory.iterdir()):
        path.chmod(0o755)
    values["pod"]["volumes"].append({"name": "update", "hostPath": {"path": str(directory)}})
    values["engine"]["volumeMounts"].append({"name": "update", "mountPath": "/models/update", "readOnly": True})


def check_update(runtime, http, directory, path, prompt):
    """Require that the router brings all engines to the weights of :func:`mount_update`."""
    response = http.post("/admin/api/UpdateWeights", json={"version": "step-1", "checkpoint": "/models/update"})
    assert response.is_success, response.text
    runtime.wait_for(lambda: http.get("/ready").json()["whole"], "the router has all engines again", 120)
    check_serving(runtime, http, directory, path, prompt)


def open_client(objects, router, key):
    ca = decode(objects["Secret", "kvferry-https-tls"], "ca.crt")
    return connect(router.address, "kvferry-router.default.svc", ca, decode(objects["Secret", "kvferry-auth"], key))
