"""Models by name: from the cache that the hub's own library keeps, without a network where one is there whole."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import pytest
import torch
from huggingface_hub import constants, hf_api
from transformers import AutoTokenizer

from kvferry.config import WorkerConfig
from kvferry.errors import ModelFilesError
from kvferry.types import Role
from kvferry.workers import hub
from kvferry.workers.models import resolve_model
from kvferry.workers.reference.loader import load_model
from tests.support.tiny_models import tiny_llama

REVISION = "0123456789abcdef0123456789abcdef01234567"
NOBODY = "http://127.0.0.1:1"


def _ask(monkeypatch: pytest.MonkeyPatch, url: str) -> None:
    """As HF_ENDPOINT, which the library reads when it is imported."""
    monkeypatch.setattr(constants, "ENDPOINT", url)
    monkeypatch.setattr(hf_api.api, "endpoint", url)


@pytest.fixture
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Of owner/tiny, as the hub's library lays it out; the hub cannot be reached."""
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
    _ask(monkeypatch, NOBODY)
    monkeypatch.setattr(constants, "HF_HUB_ETAG_TIMEOUT", 10)
    folder = tmp_path / "models--owner--tiny"
    (folder / "refs").mkdir(parents=True)
    (folder / "refs/main").write_text(REVISION)
    tiny_llama(folder / "snapshots" / REVISION)
    files = [file.name for file in (folder / "snapshots" / REVISION).iterdir()]
    listing = {name: {"size": 1, "blob_id": "0" * 40} for name in (*files, "README.md", "onnx/model.onnx")}  # two are not read
    (folder / "trees").mkdir()
    (folder / "trees" / f"{REVISION}.json").write_text(json.dumps({"format_version": 1, "files": listing}))
    return tmp_path


def test_fully_cached_model_needs_no_hub(cache: Path) -> None:
    found = resolve_model("owner/tiny")
    assert found == cache / "models--owner--tiny/snapshots" / REVISION
    assert load_model(found, torch.float32, "sdpa", threads=1).name == "tiny"
    assert hub.name_of(Path("/models/mine")) == "mine"


def test_incomplete_cached_model_is_downloaded_again(cache: Path) -> None:
    for lack in (next(cache.rglob("model.safetensors")), cache / "models--owner--tiny"):
        lack.rename(cache / "away")
        with pytest.raises(ModelFilesError, match="the Hub download failed") as error:
            resolve_model("owner/tiny")
        assert "\n" not in str(error.value)
        (cache / "away").rename(lack)


def test_local_directory_takes_precedence_over_the_hub(cache: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(cache)
    shutil.copytree(hub.cached("owner/tiny") or cache, cache / "owner/tiny")
    assert resolve_model("owner/tiny") == cache / "owner/tiny"


@pytest.fixture
def empty_hub(cache: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Answers as the hub does where it has no such model."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(404)
            self.send_header("X-Error-Code", "RepoNotFound")
            self.send_header("Content-Length", "0")
            self.end_headers()

        do_HEAD = do_GET  # noqa: N815 - as its base has it

        def log_message(self, *_: object) -> None:
            pass

    server = HTTPServer(("127.0.0.1", 0), Handler)
    Thread(target=server.serve_forever, daemon=True).start()
    _ask(monkeypatch, f"http://127.0.0.1:{server.server_port}")
    yield
    server.shutdown()
    server.server_close()


@pytest.mark.usefixtures("empty_hub")
def test_unknown_model_is_refused() -> None:
    with pytest.raises(ModelFilesError, match="does not exist or is private"):
        resolve_model("nobody/nothing")


def test_the_default_model_knows_the_capital_of_france() -> None:
    name = WorkerConfig(role=Role.BOTH, socket_dir=Path()).model
    try:
        path = resolve_model(name)
    except ModelFilesError as error:
        pytest.skip(f"no hub is in reach: {error}")
    loaded = load_model(path, torch.float32, "sdpa", threads=1)
    assert (loaded.name, loaded.layers, loaded.heads, loaded.kv_heads) == ("SmolLM2-135M-Instruct", 30, 9, 3)
    tokenizer: Any = AutoTokenizer.from_pretrained(path, local_files_only=True)
    prompt = tokenizer("The capital of France is", return_tensors="pt").input_ids
    model: Any = loaded.model
    assert tokenizer.decode(model.generate(prompt, max_new_tokens=1, do_sample=False)[0, -1]) == " Paris"
