from types import SimpleNamespace
from unittest import mock

import pytest

from kvferry.workers.sglang import plugin, pooling

STORE = '{"class_name": "KvferryStorage"}'


@pytest.mark.parametrize(
    ("mode", "backend", "storage", "variable", "expected"),
    [
        ("null", "mooncake", None, "KVFERRY_ADMIN_KEY", []),
        ("decode", "nixl", None, "KVFERRY_FEATURES", []),
        ("null", "mooncake", '{"class_name": "Other"}', None, []),
        ("null", "mooncake", "@missing.json", None, []),
        ("null", "mooncake", STORE, None, ["reports", "pooled"]),
        ("null", "mooncake", "@store.json", None, ["reports", "pooled"]),
        ("null", "mooncake", "", "KVFERRY_SOCKET_DIR", ["reports", "pooled"]),
        ("null", "mooncake", None, "KVFERRY_SIDECAR", ["reports", "pooled"]),
        ("null", "kvferry", None, None, ["reports", "backend", "pooled"]),
        ("decode", "nixl", None, "KVFERRY_SIDECAR", []),
        ("prefill", "nixl", STORE, None, ["reports"]),
        ("decode", "nixl", None, "KVFERRY_ADMIN_KEY", ["reports", "beside_other_backend"]),
        ("decode", "kvferry", None, "KVFERRY_ADMIN_KEY", ["reports", "backend"]),
    ],
)
def test_only_a_configured_server_is_patched(monkeypatch, tmp_path, mode, backend, storage, variable, expected):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "store.json").write_text(STORE)
    started = mock.Mock()
    for name in ("reports", "backend", "pooled", "beside_other_backend"):
        monkeypatch.setattr(plugin, f"_start_{name}", getattr(started, name))
    monkeypatch.setattr(pooling, "_is_pooled", False)
    monkeypatch.setattr(plugin, "open_journal", mock.Mock())
    args = SimpleNamespace(
        disaggregation_mode=mode,
        disaggregation_transfer_backend=backend,
        enable_hierarchical_cache=storage is not None,
        hicache_storage_backend="dynamic" if storage else None,
        hicache_storage_backend_extra_config=storage or None,
        load_format="dummy",
        model_path=str(tmp_path),
        revision=None,
    )
    with mock.patch.dict("os.environ", {variable: "true"} if variable else {}, clear=True):
        plugin._configure(args)
    assert [name for name, *_ in started.mock_calls] == expected
    assert pooling.is_pooled() == ("pooled" in expected)
