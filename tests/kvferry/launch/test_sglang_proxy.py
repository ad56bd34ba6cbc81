"""The SGLang servers of ``kvferry up`` on a host with an HTTP proxy."""

from urllib.request import proxy_bypass_environment

import pytest

from kvferry.config import UpConfig
from kvferry.launch.sglang_cluster import build_sglang_server
from kvferry.types import Role


@pytest.mark.parametrize("variable", ["no_proxy", "NO_PROXY"])
@pytest.mark.parametrize("hosts", ["", "hub.example", "*"])
def test_sglang_reaches_itself_directly_and_keeps_other_exemptions(variable, hosts, tmp_path, monkeypatch):
    (tmp_path / "config.json").write_text('{"num_attention_heads": 2, "hidden_size": 8, "num_hidden_layers": 1}')
    monkeypatch.delenv("no_proxy", raising=False)
    monkeypatch.delenv("NO_PROXY", raising=False)
    monkeypatch.setenv(variable, hosts)
    for name, value in build_sglang_server(UpConfig(), "both-0", Role.BOTH, tmp_path, 9000, ()).environment:
        monkeypatch.setenv(name, value)
    assert proxy_bypass_environment("127.0.0.1:9000")
    assert proxy_bypass_environment("hub.example") == bool(hosts)
