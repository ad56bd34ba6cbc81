"""The adapter declares what it uses of vLLM, and its guards refuse what is unsafe while a feature is off."""

import sys
from types import SimpleNamespace

import pytest

from kvferry.errors import ConfigError
from kvferry.workers import vllm_plugin
from kvferry.workers.features.declarations import FeatureUnavailableError
from kvferry.workers.vllm.compat import runtime, server
from kvferry.workers.vllm.features import ADAPTER
from kvferry.workers.vllm.resume.generation import Sample
from kvferry.workers.vllm.resume.messages import ModelReport, encode, take_report
from kvferry.workers.vllm.resume.server import ServerAdapter
from kvferry.workers.vllm.settings import Settings
from kvferry.workers.vllm.startup import fixed_weights as fixed
from tests.fakes.vllm_config import engine_config
from tests.support.engine_names.uses import find_undeclared
from tests.workers.vllm.engine_uses import list_owners, read_sources

# Attributes of other objects that the search takes for vLLM's, by their owner.
FOREIGN = {
    "torch": "is_contiguous is_floating_point is_meta itemsize named_parameters numel shape storage_offset stride",
    "transformers": "get_vocab prefix_lm to_dict",
    "the web stack": "add_middleware add_route call_id model_fields_set model_validate query_params should_exit state",
    "Python": "not_empty queue start stop wait_for",
    "kvferry": "answers attempt before_current before_previous block_tokens cached_blocks chunk device_path gpudirect held "
    "is_first is_ring is_state is_transferred model_changes num_outputs reshard sample staging_bytes tokens uncomputed window "
    "aggregate draft erased_at is_cached is_cut versions",
}


def test_each_file_uses_only_the_names_of_the_core_and_of_its_own_features():
    """If this fails, declare the name in ``workers/vllm/features``."""
    sources = read_sources()
    uses = sources.list_uses()
    foreign = " ".join(FOREIGN.values()).split()
    undeclared = []
    for path in {use.path for use in uses}:
        undeclared += find_undeclared(ADAPTER, [use for use in uses if use.path == path], foreign, list_owners(path))
    assert len(uses) > 1000
    assert undeclared == []
    assert not any(part.patches for part in ADAPTER.core)


@pytest.fixture
def context(monkeypatch):
    """An engine of ``vllm serve`` whose weights cannot change."""
    monkeypatch.setattr(sys, "argv", ["vllm", "serve", "model", "--kv-transfer-config.kv_connector=KvferryConnector"])
    monkeypatch.delenv(server._SERVER_VARIABLE, raising=False)
    monkeypatch.setattr(fixed, "has_development_routes", lambda: False)
    engine = engine_config(enable_sleep_mode=False)
    engine.weight_transfer_config = None
    context = SimpleNamespace(setup=SimpleNamespace(vllm_config=engine, settings=Settings(None)))
    fixed.guard_engine(context, "")
    fixed.guard_launcher(None, "")
    return context


@pytest.mark.parametrize(
    ("section", "field", "value", "flag"),
    [
        ("", "weight_transfer_config", "nccl", "--weight-transfer-config"),
        ("", "lora_config", "any", "--enable-lora"),
        ("model_config", "enable_sleep_mode", True, "--enable-sleep-mode"),
        ("parallel_config", "worker_extension_cls", "a.B", "--worker-extension-cls"),
        ("load_config", "load_format", "model_share", "model_share"),
    ],
)
def test_core_refuses_each_flag_with_which_weights_can_change(context, section, field, value, flag):
    engine = context.setup.vllm_config
    setattr(getattr(engine, section, engine), field, value)
    with pytest.raises(ConfigError, match=flag):
        fixed.guard_engine(context, "")


def test_core_refuses_development_routes_and_an_embedded_engine(context, monkeypatch):
    monkeypatch.setattr(fixed, "has_development_routes", lambda: True)
    with pytest.raises(ConfigError, match="VLLM_SERVER_DEV_MODE"):
        fixed.guard_launcher(None, "")
    monkeypatch.setattr(sys, "argv", ["train.py"])
    with pytest.raises(ConfigError, match="VLLM_SERVER_DEV_MODE, a program other than"):
        fixed.guard_engine(context, "")


@pytest.mark.parametrize(
    "start", [runtime.watch_fenced_steps, lambda: runtime.watch_weight_rpcs(print), lambda: runtime.reserve_for_loads(int)]
)
def test_feature_turns_off_if_its_object_has_left_the_stack(start):
    with pytest.raises(FeatureUnavailableError, match=r"Scheduler|EngineCore"):
        start()


@pytest.mark.parametrize("connector", ["KvferryConnector", "NixlConnector"])
def test_only_a_command_that_names_the_connector_chooses_kvferry(tmp_path, connector):
    path = tmp_path / "kvferry.yaml"
    path.write_text(f"kv-transfer-config: {{kv_connector: {connector}}}")
    for flags in (["--config", str(path)], [f"--config={path}"], ["--kv-transfer-config", f'{{"kv_connector": "{connector}"}}']):
        assert server.names_kvferry(["vllm", "serve", "/models/kvferry", *flags]) == (connector == "KvferryConnector")


@pytest.mark.parametrize("base", ["KvferryConnector", "NixlConnector", "missing"])
def test_command_chooses_kvferry_through_the_module_of_a_subclass(monkeypatch, base):
    module = f"connectors_{base.lower()}"
    if base != "missing":
        monkeypatch.setitem(sys.modules, module, SimpleNamespace(Ours=type("Ours", (type(base, (), {}),), {})))
    as_json = f'--kv-transfer-config={{"kv_connector": "Ours", "kv_connector_module_path": "{module}"}}'
    for flags in ([as_json], ["--kv-transfer-config.kv_connector_module_path", module]):
        assert server.names_kvferry(["vllm", "serve", "model", *flags]) == (base == "KvferryConnector")


@pytest.mark.parametrize(("params", "difference"), [(None, "features"), (encode(ModelReport("weights")), "")])
def test_resumed_request_is_refused_unless_the_scheduler_confirms_it(params, difference):
    adapter = ServerAdapter(None)
    sample = Sample(None, 3)
    adapter._unconfirmed["r"] = sample
    outputs = [SimpleNamespace(request_id="r", new_token_ids=[1], kv_transfer_params=each) for each in (params, None)]
    adapter._refuse_unconfirmed(outputs)
    assert take_report(outputs[0]).difference == difference
    assert take_report(outputs[1]) is None


def test_invalid_choice_of_features_stops_only_an_engine_that_uses_kvferry(context, monkeypatch):
    monkeypatch.setattr("kvferry.workers.features.journal.open_journal", lambda: None)
    monkeypatch.setenv("KVFERRY_FEATURES", "all,-token_check")  # Only SGLang has this feature.
    with pytest.raises(ConfigError, match="token_check"):
        vllm_plugin._start_features()
    monkeypatch.setattr(sys, "argv", ["vllm", "serve", "model"])
    vllm_plugin._start_features()
