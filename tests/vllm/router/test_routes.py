"""The router serves or refuses every route in the installed vLLM's source, also those that need a flag or a special model."""

import re
from pathlib import Path

import pytest

from kvferry.router.backends.proxy.refused_routes import index_by_path
from kvferry.router.backends.vllm import endpoints
from kvferry.router.backends.vllm.refused_routes import REFUSALS
from tests.fakes.cluster import serving
from tests.vllm.support.installed import PYTHON

pytestmark = [pytest.mark.vllm_ci, pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm")]

DECLARATION = re.compile(r'\b\w*(?:router|app)\.(get|post|put|patch|delete|websocket|\w*route)\(\s*(?:path=)?"(/[^"]*)"')
ROUTERS_OWN = {("GET", "/health"), ("GET", "/v1/models"), ("POST", "/v1/load_lora_adapter"), ("POST", "/v1/unload_lora_adapter")}
# This file has a server of its own, on another port.
NOT_THE_API_SERVER = "dp_supervisor.py"


def list_declared_routes():
    [package] = Path(PYTHON).parent.parent.glob("lib/*/site-packages/vllm")
    routes = set()
    for file in (package / "entrypoints").rglob("*.py"):
        if file.name != NOT_THE_API_SERVER:
            for verb, path in DECLARATION.findall(file.read_text()):
                method = "POST" if verb.endswith("route") else verb.replace("websocket", "get").upper()
                routes.add((method, path.replace("{response_id}", "{id}")))
    return routes


async def test_each_route_of_vllm_is_served_or_refused_with_a_reason():
    declared = list_declared_routes()
    assert {("POST", "/v1/completions"), ("POST", "/sleep"), ("GET", "/v1/realtime")} <= declared
    async with serving([], wait_ready=False) as cluster:
        served = {(each.method, each.path) for each in endpoints.create(cluster.router.backend.vllm)}
    refused = index_by_path(REFUSALS)
    assert not [route for route in declared - served - ROUTERS_OWN if route[1] not in refused]
    assert not [path for _, path in served if path in refused]
