"""Media that a request links to, or names only by their ID."""

import contextlib
import json

import pytest
from aiohttp import web

from kvferry.config import Engine
from kvferry.router.backends.proxy.media_references import MediaSearch, find_media_ids
from kvferry.router.backends.proxy.prefixes.routing_keys import derive_keys
from kvferry.router.backends.proxy.resume.movable import has_media_url
from kvferry.router.payloads import bodies
from kvferry.router.scheduling.history import RoutingHistory
from tests.fakes.cluster import eventually, serving
from tests.fakes.streams import StreamingEngine
from tests.fakes.vllm import listening

INLINE = "data:image/png;base64," + "A" * 5000


def parse(*parts, text="Describe it.", system="Be brief."):
    messages = [{"role": "system", "content": system}, {"role": "user", "content": [{"type": "text", "text": text}, *parts]}]
    return bodies.read(json.dumps({"model": "m", "messages": messages}).encode())


def link(url, **fields):
    return {"type": "image_url", "image_url": {"url": url}, **fields}


@pytest.mark.parametrize("text", ['{"uuid":"x"} {', "é" * 300_000], ids=["short", "long"])
@pytest.mark.parametrize(
    ("part", "is_named"),
    [
        ({"type": "image_url", "image_url": None, "uuid": "a"}, True),
        ({"uuid": "a", "type": "image_url", "image_url": {}}, True),
        ({"type": "image_url", "image_url": {"url": None, "detail": "auto"}, "uuid": "a"}, True),
        ({"type": "input_audio", "input_audio": {"data": "", "format": "wav"}, "uuid": "a"}, True),
        (link("http://127.0.0.1/a.png", uuid="a"), False),
        (link(INLINE, uuid="a"), False),
        ({"uuid": "a", **link(INLINE)}, False),
    ],
)
def test_id_is_only_named_if_its_part_has_no_data(part, is_named, text):
    [key] = find_media_ids("m", parse(link(INLINE, uuid="a"))).sent
    body = parse(part, text=text)
    assert find_media_ids("m", body) == (([], [key]) if is_named else ([key], []))
    assert has_media_url(body) == (is_named or "127.0.0.1" in str(part))


def test_search_prefers_instances_with_all_media_then_tries_each_other_one_once():
    history = RoutingHistory()
    for uuid, names in (("a", ("p", "d1")), ("a", ("d2", "d2")), ("b", ("d2", "d2"))):
        [key] = find_media_ids("m", parse(link(INLINE, uuid=uuid))).sent
        history.record([(key, 1.0)], names)
    decodes = ["d1", "d2", "d3"]
    search = MediaSearch()
    search.ids = find_media_ids("m", parse(link(None, uuid="a")))
    assert search.find_lacking(history, ["p"], decodes) == {"d3"}
    search.ids = find_media_ids("m", parse(link(None, uuid="a"), link(None, uuid="b")))
    assert search.find_lacking(history, ["p"], decodes) == {"p", "d1", "d3"}
    assert search.note_miss("d2", decodes)
    assert search.find_lacking(history, ["p"], decodes) == {"d2"}
    assert not search.note_miss("d2", decodes)
    assert search.note_miss("d1", decodes)
    assert not search.note_miss("d3", decodes)


class MediaEngine(StreamingEngine):
    """Refuses every chat, unless it has the image."""

    mode = ""
    has_image = False
    num_misses = 0

    async def handle(self, request):
        if request.path == "/v1/chat/completions" and not self.has_image:
            self.num_misses += 1
            return web.json_response({"message": "Cache miss for image at index 0 but data is not provided."}, status=400)
        return await super().handle(request)


@pytest.mark.parametrize("streams", [False, True])
async def test_new_router_searches_for_a_medium_only_once(streams):
    async def ask(number):
        content = [{"type": "text", "text": f"{number}? " * 100}, link(None, uuid="a")]
        body = {"model": "m", "stream": streams, "messages": [{"role": "user", "content": content}]}
        response = await cluster.http.post("/v1/chat/completions", json=body)
        assert response.status_code == 200
        await eventually(lambda: not cluster.router.cluster.gate.controller.running, "the request has ended")
        return sum(each.num_misses for each in engines)

    engines = [MediaEngine({}) for _ in range(4)]
    engines[-1].has_image = True
    async with contextlib.AsyncExitStack() as stack:
        urls = tuple([await stack.enter_async_context(listening(each)) for each in engines])
        cluster = await stack.enter_async_context(serving([], prefill=urls, decode=urls, engine=Engine("vllm")))
        records = cluster.router.cluster.registry.records
        await eventually(lambda: sum(each.is_ready for each in records.values()) == len(engines), "all are ready")
        num_misses = await ask(0)
        for number in range(1, 9):
            assert await ask(number) == num_misses


@pytest.mark.parametrize("where", ["text", "system"])
def test_linked_image_counts_like_an_inline_one(where):
    """The instruction has about 250 tokens, and the image about 1,000."""

    def derive(url):
        return derive_keys("m", parse(link(url), **{where: "word " * 200}), {}, drops_billing=False)

    first = derive("http://127.0.0.1/images/1.png")
    history = RoutingHistory()
    history.record(first.prefixes, ("seen",))
    assert history.match(first.prefixes)["seen"] > 0.9
    assert history.match(derive("http://127.0.0.1/images/2.png").prefixes)["seen"] == pytest.approx(0.2, abs=0.05)
    assert first.size[1] == pytest.approx(derive(INLINE).size[1], rel=0.05)
