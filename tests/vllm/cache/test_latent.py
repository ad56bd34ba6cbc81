"""Latent attention (MLA). On CPUs vLLM 0.32 itself decodes other tokens than it prefills, so the caches' bytes are compared."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from tests.support.tiny_models import VOCAB_SIZE, tiny_deepseek
from tests.vllm.support.engines import pair
from tests.vllm.support.installed import PYTHON

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm")
async def test_mla_latent_kv_is_handed_off_unchanged(tmp_path: Path) -> None:
    draw = random.Random(1)
    # Those that vLLM prefers on processors with AMX take no latents of float32.
    async with pair(PYTHON, tiny_deepseek(tmp_path / "model"), tmp_path, block_tokens=16, attention="CPU_MLA") as engines:
        for length in (5, 16, 100, 300):
            tokens = [draw.randrange(VOCAB_SIZE) for _ in range(length)]
            params = await engines.compute(tokens)
            sent = await engines.prefill.digests()
            await engines.decode.ask(tokens, 1, params)
            there = set(await engines.decode.digests())
            whole = params["remote_block_ids"][: length // 16]  # the last token is computed again, perhaps with other bytes
            assert {sent[block] for block in whole[: (length - 1) // 16]} <= there
        reports = [handoff.report for handoff in (await engines.source.status()).handoffs]
        assert [report.bytes for report in reports] == [-(-length // 16) * 2 * 16 * 576 * 4 for length in (300, 100, 16, 5)]
