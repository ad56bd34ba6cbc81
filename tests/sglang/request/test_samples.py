"""The samples of one request share the prefill of their prompt."""

import pytest

from tests.sglang.support.checks import PROMPTS, rooms
from tests.sglang.support.rollouts import slowed

pytestmark = pytest.mark.sglang_ci


@pytest.mark.parametrize("name", ["fleet", "moe"], ids=["one rank", "two ranks"])
def test_prompt_is_computed_once_on_a_busy_prefill_instance(request, name):
    pair = request.getfixturevalue(name)
    body = {"input_ids": PROMPTS[0][:120], "sampling_params": {"n": 4, "max_new_tokens": 2}, "cache_salt": f"n-{next(rooms)}"}
    with slowed(pair.prefill, 0.3):
        samples = pair.router.post("/generate", **body).raise_for_status().json()
    assert [120 - each["meta_info"]["cached_tokens"] for each in samples] == [120, 8, 8, 8]
