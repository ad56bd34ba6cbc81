"""What ``--model`` may name."""

import json
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread

import pytest
from huggingface_hub import constants

from kvferry.common.options import parse
from kvferry.errors import ConfigError
from kvferry.sim.config import PlanConfig
from kvferry.sim.shapes.loading import load_shape
from kvferry.sim.shapes.reader import read_shape
from tests.kvferry.sim.shapes.published import MIXTRAL

TEXT = json.dumps({**MIXTRAL, "author": "José"}, ensure_ascii=False)


def load(*flags):
    load_shape.cache_clear()
    return load_shape(parse(PlanConfig, flags, {}, prog="kvferry sim plan").model)


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    path = tmp_path / "owner/model"
    path.mkdir(parents=True)
    (path / "config.json").write_text(TEXT)
    return path


@pytest.fixture
def hub(tmp_path, monkeypatch):
    """Serve owner/public as the Hub does, and return the requested paths."""
    paths = []
    errors = {"gated": "GatedRepo", "absent": "RepoNotFound", "empty": "EntryNotFound"}

    class Handler(BaseHTTPRequestHandler):
        def do_HEAD(self):
            paths.append(self.path)
            error = errors.get(self.path.split("/")[2])
            self.send_response(404 if error else 200)
            self.send_header("X-Error-Code", error or "")
            self.send_header("X-Repo-Commit", "0" * 40)
            self.send_header("ETag", "1" * 40)
            self.send_header("Content-Length", str(len(TEXT.encode())))
            self.end_headers()

        def do_GET(self):
            self.do_HEAD()
            self.wfile.write(TEXT.encode())

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        url = f"http://127.0.0.1:{server.server_port}"
        monkeypatch.setattr(constants, "ENDPOINT", url)
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", url + "/{repo_id}/resolve/{revision}/{filename}")
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(constants, "HF_HUB_ETAG_TIMEOUT", 1_500_000_000)  # A mirror's setting, too large for epoll.
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_TELEMETRY", True)
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_IMPLICIT_TOKEN", True)
        Thread(target=server.serve_forever, args=(0.01,)).start()
        yield paths
        server.shutdown()


@pytest.mark.parametrize("name", ["owner/model", "./owner/model/", "owner/model/config.json"])
def test_local_model_is_read_without_the_hub(name, folder, hub):
    assert load(f"--model={name}") == read_shape(MIXTRAL)
    assert hub == []


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
def test_encoding_of_a_config_is_detected(encoding, folder):
    (folder / "config.json").write_text(TEXT, encoding)
    assert load(f"--model={folder}") == read_shape(MIXTRAL)


def test_model_path_in_an_option_file_is_relative_to_that_file(folder):
    (folder.parent / "sim.toml").write_text('[sim]\nmodel = "./model"\n')
    assert load("--config=owner/sim.toml") == read_shape(MIXTRAL)


def test_preset_names_ignore_case_and_separators():
    assert load("--model=Llama_3_8B").parameters == 8_030_000_000


def test_only_the_config_of_a_hub_model_is_downloaded_and_then_serves_offline(hub, monkeypatch):
    assert load("--model=owner/public") == read_shape(MIXTRAL)
    assert {path.rpartition("/")[2] for path in hub} == {"config.json"}
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert load("--model=https://huggingface.co/owner/public") == read_shape(MIXTRAL)


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("owner/gated", "gated.*HF_TOKEN"),
        ("owner/absent", "does not exist or is private"),
        ("owner/empty", "no config.json"),
        ("llama-3-7b", "No such file.*llama-3-70b"),
        ("./owner", "owner/config.json.*No such file"),
    ],
)
def test_error_for_a_missing_model_says_what_to_pass(name, message, folder, hub):
    with pytest.raises(ConfigError, match=message):
        load(f"--model={name}")


@pytest.mark.parametrize(
    ("text", "message"),
    [("", "invalid JSON at line 1"), ("[]", "got an array"), ("[" * 200_000, "nested too deeply"), ("{}", "hidden_size")],
    ids=["empty", "array", "nested", "no keys"],
)
def test_error_for_a_malformed_config_names_the_file_and_the_cause(text, message, folder):
    (folder / "config.json").write_text(text)
    with pytest.raises(ConfigError, match=f"config.json.*{message}"):
        load(f"--model={folder}")
