"""A tiny real tokenizer, and a router that discovers fake vLLM instances."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Any

import pytest

from tests.fakes.cluster import serving
from tests.fakes.discovery import Fleet
from tests.fakes.tokenizer import tiny_tokenizer


@pytest.fixture(autouse=True)
def patient_router(monkeypatch: pytest.MonkeyPatch) -> None:
    """A shared machine may stand still for longer than a router gives those whom it asks beside a request."""
    for name in (
        "backends.reference.monitor._CHECK",
        "admin.watch._TIMEOUT",
        "backends.proxy.backend._CALL",
        "backends.vllm.backend._DECLINE",
        "backends.vllm.monitor._CHECK",
    ):
        monkeypatch.setattr(f"kvferry.router.{name}_SECONDS", 30.0)


@pytest.fixture(scope="session")
def model_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tiny_tokenizer(tmp_path_factory.mktemp("tiny"))


@pytest.fixture(scope="session")
def tokenizer(model_dir: Path) -> Any:
    from transformers import AutoTokenizer  # The import takes seconds, and most tests do not need it.

    load: Any = AutoTokenizer.from_pretrained
    return load(model_dir)


@pytest.fixture
async def fleet():
    async with contextlib.AsyncExitStack() as stack, serving([], wait_ready=False) as cluster:
        yield Fleet(cluster, stack)
