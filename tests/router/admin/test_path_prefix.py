"""The router behind an ingress that strips ``/llm`` from each path and tells it nothing about that."""

import asyncio
import re

import httpx
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from kvferry.cli import blocks
from kvferry.config import Common
from tests.fakes.vllm import ANSWER, REQUEST, vllm_cluster


@pytest.fixture
async def ingress():
    async with vllm_cluster([{}], [{}]) as router:

        async def forward(request):
            path = request.raw_path.removeprefix("/llm")
            headers = {"content-type": request.content_type}
            response = await router.http.request(request.method, path, content=await request.read(), headers=headers)
            headers = {name: response.headers[name] for name in ("content-type", "location") if name in response.headers}
            return web.Response(status=response.status_code, body=response.content, headers=headers)

        application = web.Application()
        application.router.add_route("*", "/llm/{path:.*}", forward)
        async with (
            TestServer(application) as server,
            httpx.AsyncClient(base_url=str(server.make_url("/llm")), follow_redirects=True, trust_env=False) as http,
        ):
            yield http


async def test_redirects_and_links_keep_the_prefix(ingress):
    page = (await ingress.get("admin/?a=b%20c")).raise_for_status()
    assert page.url.raw_path == b"/llm/admin?a=b%20c"
    [style, script] = re.findall(r'(?:href|src)="(?!data:)([^"]+)"', page.text)
    (await ingress.get(page.url.join(style))).raise_for_status()
    bundle = (await ingress.get(page.url.join(script))).raise_for_status().text
    assert set(re.findall(r"""["'`]([./]*admin/\w+)""", bundle)) == {"admin/api", "admin/licenses"}
    for path in ("health/", "ready/", "metrics/", "admin/state.json/", "admin/admin.js/"):
        assert (await ingress.get(path)).raise_for_status().url.path == f"/llm/{path[:-1]}"
    assert (await ingress.post("v1/completions/", json=REQUEST)).json()["text"] == ANSWER


async def test_commands_accept_a_router_url_with_a_prefix(ingress, monkeypatch):
    monkeypatch.setattr(Common, "set_up_tool", lambda *_: None)
    for suffix in ("", "v1", "admin", "admin/"):
        assert await asyncio.to_thread(blocks.run, [f"--router={ingress.base_url}{suffix}"]) == 0
