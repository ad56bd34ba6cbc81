"""SGLang releases that kvferry has not been tested with, simulated by other package metadata and a plugin that removes names."""

import pytest

from tests.sglang.support.checks import PROMPTS, Pair, read_tokens
from tests.sglang.support.servers import CPU_ENVIRONMENT, build_hicache_arguments

REMOVE_NAMES = """
def apply():
    from sglang.srt.model_executor.model_runner_components.weight_updater import WeightUpdater

    del WeightUpdater.update_weights_from_ipc
"""


def pretend_release(directory, plugin=""):
    """Return the environment of an SGLang 1.99."""
    (info := directory / "sglang-1.99.0.dist-info").mkdir()
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: sglang\nVersion: 1.99.0\n")
    if plugin:
        (info / "entry_points.txt").write_text("[sglang.srt.plugins]\nrelease = release:apply\n")
        (directory / "release.py").write_text(plugin)
    return {"PYTHONPATH": f"{directory}:{CPU_ENVIRONMENT['PYTHONPATH']}"}


def test_newer_sglang_version_hands_off_with_a_warning(fleet, servers, tmp_path):
    decode = servers.start_instance("newer", "decode", **pretend_release(tmp_path)).wait()
    decode.post("/update_weight_version", new_version=fleet.prefill.get("/model_info").json()["weight_version"])
    assert read_tokens(Pair(fleet.prefill, decode).generate(PROMPTS[0])) == fleet.expected[0]
    assert "kvferry is tested with SGLang 1.0, not 1.99.0" in decode.log.read_text()
    decode.kill()


@pytest.mark.parametrize("feature", ["hand-offs", "store"])
def test_sglang_version_without_a_weight_update_hook_is_refused_with_the_hooks_name(servers, tmp_path, feature):
    environment = pretend_release(tmp_path, REMOVE_NAMES)
    if feature == "store":
        server = servers.start_sglang(feature, *build_hicache_arguments(tmp_path), **environment)
    else:
        server = servers.start_instance(feature, "prefill", **environment)
    assert server.process.wait(600) != 0
    assert "WeightUpdater.update_weights_from_ipc (to notice weight updates)" in server.log.read_text()
