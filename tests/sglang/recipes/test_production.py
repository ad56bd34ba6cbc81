"""The recipe of docs/deploy/production.md on real SGLang."""

import pytest

from tests.sglang.support.servers import CPU_ARGUMENTS, CPU_ENVIRONMENT, PYTHON, ports, wait_until
from tests.support import production

# SGLang's defaults for these need CUDA.
HICACHE_FLAGS = ("--hicache-io-backend=direct", "--hicache-mem-layout=page_first_direct")
DECODE_FLAGS = ("--disaggregation-decode-retraction-backup=cpu_tensor",)
FLEETS = {
    "pool": [(production.SGLANG_POOL, HICACHE_FLAGS)],
    "roles": list(zip(production.SGLANG, (HICACHE_FLAGS, DECODE_FLAGS), strict=True)),
}


@pytest.mark.extended
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", FLEETS)
def test_recipe_starts_without_warnings_serves_and_stores(servers, tmp_path, name):
    fleet = servers.enter_context(production.Production(tmp_path))
    log = fleet.start_router()
    engines = []
    for (script, *_, config), flags in FLEETS[name]:
        port = next(ports)
        command = [tmp_path / script, PYTHON, "-m", "tests.sglang.support.launch_server", "--config", tmp_path / config]
        command += [f"--model-path={servers.model}", f"--port={port}", "--dtype=float32", "--max-total-tokens=4096"]
        engines.append(servers.start(f"production-{port}", [*command, *CPU_ARGUMENTS, *flags], port, CPU_ENVIRONMENT))
    for engine in engines:
        assert engine.wait().get("/v1/models").status_code == 401
    admin = fleet.connect("admin")
    wait_until(lambda: admin.get("/ready").json()["whole"], "the instances are ready")
    request = {"input_ids": [5, 6, 7] * 100, "sampling_params": {"max_new_tokens": 4}}
    fleet.connect("client").post("/generate", json=request).raise_for_status()
    wait_until(lambda: admin.post("/admin/api/ListPrefixes", json={}).json()["prefixes"], "the prompt is stored")
    assert production.list_warnings(log) == []
