"""Real vLLM stages a burst of prompts, each nearly a staging pool, over a link that is far too slow for them."""

import asyncio
import statistics
import time

import pytest

from tests.support.daemons import eventually
from tests.support.tiny_models import tiny_llama
from tests.vllm.support.device_pair import device_pair
from tests.vllm.support.fleet import make_prompts
from tests.vllm.support.installed import PYTHON

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm")]

BLOCK_TOKENS = 32
BLOCK_BYTES = 3 * 2 * 2 * BLOCK_TOKENS * 32 * 4
NUM_PROMPTS = 50
PROMPT_BLOCKS = 15
LINK_SECONDS = 45  # This is longer than a load's timeout.


async def test_prompts_end_one_after_another_and_a_short_one_passes_them(tmp_path):
    model = tiny_llama(tmp_path / "model", head_dim=32)
    rate = NUM_PROMPTS * PROMPT_BLOCKS * BLOCK_BYTES // LINK_SECONDS
    flags = "--path=tcp", f"--max-send-rate={8 * rate / 1e6}Mbit"
    options = {
        "overrides": {"num_gpu_blocks_override": 1024, "max_num_seqs": 64},
        "staging_bytes": (PROMPT_BLOCKS + 1) * BLOCK_BYTES,
        "keep_seconds": 600,  # All prefills run first, so that only the link limits the burst.
    }
    prompts = make_prompts(0, NUM_PROMPTS, PROMPT_BLOCKS * BLOCK_TOKENS) + make_prompts(1, 1, 60)
    async with device_pair(PYTHON, model, tmp_path, BLOCK_TOKENS, *flags, **options) as pair:
        await pair.ask(*make_prompts(2, 1, 60), 1)
        prefills = [await pair.prefill.ask(prompt, 1, {"do_remote_decode": True}) for prompt in prompts]

        async def measure_ttft(index, delay=0.0):
            await asyncio.sleep(delay)
            start = time.monotonic()
            answer = await pair.decode.ask(prompts[index], 1, prefills[index].params)
            assert answer.tokens == prefills[index].tokens
            return time.monotonic() - start

        short, *long = await asyncio.gather(measure_ttft(-1, LINK_SECONDS / 6), *map(measure_ttft, range(NUM_PROMPTS)))
        print(f"TTFT: short {short:.2f} s, mean {statistics.mean(long):.1f} s, last {max(long):.1f} s")
        assert "hand-off failed" not in pair.decode.log.read_text()
        assert statistics.mean(long) < 0.6 * max(long)
        assert short < max(long) / 10
        await eventually(pair.all_free, "all blocks are free", 60)
        reports = [record.report for record in (await pair.source.status()).handoffs]
        assert max(each.queue_seconds + each.transfer_seconds for each in reports) == pytest.approx(max(long), rel=0.15)
        assert statistics.median(each.bytes / each.transfer_seconds for each in reports) == pytest.approx(rate, rel=0.5)
