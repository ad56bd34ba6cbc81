"""A worker remembers the prompts it served last, and says which keys they would have had otherwise."""

from __future__ import annotations

import pytest

from kvferry.control import PromptKeys
from kvferry.errors import InvalidRequestError
from kvferry.keys import Fingerprint, Namespace, block_keys
from kvferry.types import RequestId
from kvferry.workers.reference.service import Prompts

FINGERPRINT = Fingerprint("m", "r", "float32")
R1 = RequestId("r1")
R2 = RequestId("r2")
R3 = RequestId("r3")


def wanted(request: RequestId, namespace: str = "b") -> PromptKeys:
    return PromptKeys(request, Namespace(namespace), FINGERPRINT, 2)


def test_same_prompt_gets_different_block_keys_in_each_namespace() -> None:
    prompts = Prompts()
    prompts.remember(R1, (1, 2, 3, 4, 5))
    assert prompts.keys(wanted(R1)) == tuple(block_keys(Namespace("b"), FINGERPRINT, 2, (1, 2, 3, 4, 5)))
    assert set(prompts.keys(wanted(R1))).isdisjoint(prompts.keys(wanted(R1, "a")))


def test_workers_prompt_history_drops_the_oldest_prompts_and_omits_probe_requests() -> None:
    prompts = Prompts(most_tokens=5)
    prompts.remember(R1, (1, 2, 3))
    prompts.remember(R1, (1, 2, 3))
    prompts.remember(R2, (4, 5))
    assert prompts.keys(wanted(R1))
    prompts.remember(R3, (6, 7))
    prompts.remember(RequestId("probe-1"), (1, 2))
    assert prompts.keys(wanted(R2))
    assert prompts.keys(wanted(R3))
    for forgotten in (R1, RequestId("probe-1")):
        with pytest.raises(InvalidRequestError, match="no prompt is recorded"):
            prompts.keys(wanted(forgotten))
