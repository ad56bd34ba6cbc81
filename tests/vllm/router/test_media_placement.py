"""A pool of real vLLMs places requests whose images are linked, or named only by their ``uuid``."""

import asyncio
import contextlib
import io
import time
from random import Random

import numpy as np
import pytest
import pytest_asyncio
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from PIL import Image

from tests.fakes.screenshots import write_words
from tests.vllm.support.installed import OTHER_PYTHON, PYTHON
from tests.vllm.support.llava import tiny_llava
from tests.vllm.support.paced_pool import PacedPool, read_report

pytestmark = [
    pytest.mark.extended,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make bench-pool"),
    pytest.mark.asyncio(loop_scope="module"),
]

FLAGS = "--max-model-len=4096 --max-num-batched-tokens=2048"
PACE = {"step_seconds": 0.06, "token_seconds": 0.001}  # An image then takes a second.
NUM_CLIENTS = 8
NUM_BATCHES = 4
NUM_CAPTIONS_PER_CLIENT = 5


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def pool(tmp_path_factory):
    folder = tmp_path_factory.mktemp("pool")
    paced = PacedPool(folder, OTHER_PYTHON or PYTHON, [FLAGS] * 3, model=tiny_llava(folder / "model"), launcher="with_llava")
    async with contextlib.aclosing(paced):
        yield paced


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def gallery():
    """Yield the URL of a folder with a different image for each number."""

    async def send_image(request):
        pixels = np.random.default_rng(int(request.url.name.removesuffix(".png"))).integers(256, size=(64, 64, 3), dtype=np.uint8)
        image = io.BytesIO()
        Image.fromarray(pixels).save(image, "PNG")
        return web.Response(body=image.getvalue(), content_type="image/png")

    async with RawTestServer(send_image) as server:
        yield f"http://127.0.0.1:{server.port}/datasets/products/images"


async def caption(http, text, url=None, max_tokens=8, **part):
    content = [{"type": "text", "text": text}, {"type": "image_url", "image_url": {"url": url} if url else None, **part}]
    body = {"model": "tiny", "messages": [{"role": "user", "content": content}], "max_tokens": max_tokens, "ignore_eos": True}
    return await http.post("/v1/chat/completions", json=body)


@pytest.mark.parametrize(("sizes", "max_tokens"), [((NUM_CLIENTS,), 32), ((1, NUM_CLIENTS), 4)], ids=["together", "after one"])
async def test_captions_of_new_linked_images_take_as_long_as_behind_a_balancer(pool, gallery, sizes, max_tokens):
    """After a single request, only one instance has the instruction. It must not draw the requests for all other images."""
    rng = Random(max_tokens)

    async def send_batch(http):
        instruction = write_words(rng, 120)  # It has most of the bytes of a request, but a tenth of its tokens.
        for size in sizes:
            urls = [f"{gallery}/{rng.getrandbits(32)}.png" for _ in range(size)]
            responses = await asyncio.gather(*(caption(http, instruction, url, max_tokens=max_tokens) for url in urls))
            assert {each.status_code for each in responses} == {200}

    async def measure(name, front):
        async with front as http:
            for each in pool.instances:
                await each.rpc("set_pace", **PACE)
            before = {each: await pool.read_counters(each) for each in ("generation_tokens", "kvferry_received_prompts")}
            started = time.monotonic()
            for _ in range(NUM_BATCHES):
                await send_batch(http)
            seconds = time.monotonic() - started
        print(f"\n  {name}: {seconds:.1f} s", end="")
        for counter, earlier in before.items():
            print(f", {counter} {np.subtract(await pool.read_counters(counter), earlier)}", end="", flush=True)
        return seconds

    await pool.resize(2)
    for each in pool.instances:  # The first image is slow to process.
        await caption(each.http, "Warm up.", f"{gallery}/0.png")
    ours = await measure("kvferry", pool.routing())
    theirs = await measure("nginx", pool.balancing())
    assert ours <= 1.1 * theirs


async def test_clients_that_ask_for_one_caption_after_another_take_as_few_steps_as_behind_a_balancer(pool, gallery):
    """A caption that stays on an instance which computes prompts for the other ends late, and its client then runs alone."""
    rng = Random(0)

    async def count_steps():
        reports = [await read_report(each) for each in pool.instances]
        return sum(each.count_steps() for each in reports)

    async def run_client(http, instruction):
        for _ in range(NUM_CAPTIONS_PER_CLIENT):
            response = await caption(http, instruction, f"{gallery}/{rng.getrandbits(32)}.png", max_tokens=32)
            assert response.status_code == 200

    async def measure(name, front):
        instruction = write_words(rng, 120)
        async with front as http:
            for each in pool.instances:
                await each.rpc("set_pace", **PACE)
            num_earlier = await count_steps()
            await asyncio.gather(*(run_client(http, instruction) for _ in range(NUM_CLIENTS)))
        num_steps = await count_steps() - num_earlier
        print(f"\n  {name}: {num_steps:.0f} steps", end="", flush=True)
        return num_steps

    await pool.resize(2)
    for each in pool.instances:  # The first image is slow to process.
        await caption(each.http, "Warm up.", f"{gallery}/0.png")
    ours = await measure("kvferry", pool.routing())
    theirs = await measure("nginx", pool.balancing())
    assert ours <= 1.15 * theirs


async def test_image_that_is_named_by_its_uuid_goes_to_an_instance_that_has_it(pool, gallery):
    async def ask_again(http, round_name):
        questions = [(f"{round_name} {number}: what is this?", f"image-{number % 6}") for number in range(24)]
        responses = await asyncio.gather(*(caption(http, text, uuid=uuid) for text, uuid in questions))
        return [each.status_code for each in responses]

    await pool.resize(3)
    async with pool.routing() as http:
        sent = (caption(http, "Look.", f"{gallery}/{number}.png", uuid=f"image-{number}") for number in range(6))
        assert {each.status_code for each in await asyncio.gather(*sent)} == {200}
        assert await ask_again(http, "First") == [200] * 24
        assert "\nkvferry_request_retries_total" not in (await http.get("/metrics")).text
    async with pool.routing() as http:  # A new router has to search.
        assert await ask_again(http, "Second") == [200] * 24
        response = await caption(http, "And this?", uuid="never-sent")
        assert response.status_code == 400
        assert "data is not provided" in response.text
