"""The router serves or refuses every route in the installed SGLang's source."""

import re
from pathlib import Path

import pytest

from kvferry.router.backends.proxy.refused_routes import index_by_path
from kvferry.router.backends.sglang import endpoints
from kvferry.router.backends.sglang.refused_routes import REFUSALS
from tests.fakes.cluster import serving
from tests.sglang.support.corpus import CORPUS
from tests.sglang.support.deployments import on_both_and_roles_in_ci
from tests.sglang.support.servers import PYTHON

DECLARATION = re.compile(
    r"\b(?:router|app)\.(get|post|put|patch|delete|websocket|\w*route)\(\s*"
    r'(?:os\.environ\.get\(\s*"\w+",\s*)?"(/[^"]*)"(?:,\s*methods=\[(.*?)\])?'
)
ROUTERS_OWN = {("GET", path) for path in ("/health", "/ready", "/v1/models", "/v1/models/{model:path}")}
ROUTERS_OWN |= {("POST", "/load_lora_adapter"), ("POST", "/unload_lora_adapter")}
ROUTERS_OWN |= {("GET", "/"), ("HEAD", "/")}
# This file has a server of its own, on another port.
NOT_THE_API_SERVER = "engine_info_bootstrap_server.py"


def list_declared_routes():
    [package] = Path(PYTHON).parent.parent.glob("lib/*/site-packages/sglang")
    sources = [each.read_text() for each in (package / "srt/entrypoints").rglob("*.py") if each.name != NOT_THE_API_SERVER]
    routes = set()
    for verb, path, methods in DECLARATION.findall("\n".join(sources)):
        for method in re.findall(r"\w+", methods or verb):
            routes.add((method.upper(), path.replace("{response_id}", "{id}")))
    return routes


@pytest.mark.sglang_ci
async def test_each_route_of_sglang_is_served_or_refused_with_a_reason():
    declared = list_declared_routes()
    assert {("PUT", "/generate"), ("POST", "/api/chat"), ("GET", "/v1/loads")} <= declared
    async with serving([], wait_ready=False) as cluster:
        served = {(each.method, each.path) for each in endpoints.create(cluster.router.backend.sglang)}
    refused = index_by_path(REFUSALS)
    assert not [route for route in declared - served - ROUTERS_OWN if route[1] not in refused]
    assert not [path for _, path in served if path in refused]


@on_both_and_roles_in_ci
def test_refused_routes_say_what_to_do(deployment):
    for path, refusal in index_by_path(REFUSALS).items():
        is_get = path in ("/v1/responses/{id}", "/v1/realtime")
        response = (deployment.router.get if is_get else deployment.router.post)(re.sub("{.*}", "a", path))
        assert response.status_code == 404, path
        assert refusal.hint in response.json()["error"]["message"], path


@on_both_and_roles_in_ci
@pytest.mark.parametrize("name", ["/v1/score", "chat /invocations", "/ping", "/health_generate"])
def test_route_answers_as_a_single_server_does(deployment, name):
    CORPUS[name].compare(deployment.single.url, deployment.router.url)
