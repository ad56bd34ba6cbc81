"""The generated reference pages and ``--help-all`` agree with the options and with the Prometheus output."""

import re
import runpy
from pathlib import Path

import pytest
from prometheus_client import generate_latest

from kvferry import cli
from kvferry.cli import benches, blocks, main, sim
from kvferry.common.metrics import SIDECAR_PREFIX, SIDECAR_TABLE, Metrics
from kvferry.common.options import grouped_options

generate = runpy.run_path(str(Path(__file__).parents[2] / "docs" / "generate.py"))["main"]


def test_check_reports_stale_pages_without_writing(tmp_path):
    assert generate(["--check"], tmp_path) == 1
    assert generate([], tmp_path) == 0
    assert generate(["--check"], tmp_path) == 0
    (tmp_path / "reference/metrics.md").write_text("stale")
    assert generate(["--check"], tmp_path) == 1
    assert (tmp_path / "reference/metrics.md").read_text() == "stale"


def test_every_flag_is_named_by_the_help_and_described_by_the_full_help(capsys):
    def show(command, flag):
        with pytest.raises(SystemExit, match="0"):
            main([*command.split(), flag])
        return capsys.readouterr().out

    configs = {name: command.config for name, command in cli._COMMANDS.items() if command.config}
    configs["blocks"] = blocks.StatesConfig
    for parent, table in (("blocks", blocks._ACTIONS), ("bench", benches._BENCHES), ("sim", sim.ACTIONS)):
        configs |= {f"{parent} {name}": entry.config for name, entry in table.items()}
    assert {"up", "daemon", "blocks", "blocks find", "bench vllm", "bench router", "sim plan"} < set(configs)
    for command, config in configs.items():
        flags = set(re.findall(r"^  (--[\w-]+)", show(command, "--help-all"), re.MULTILINE))
        for group in grouped_options(config).values():
            assert {option.flags[0] for option in group if option.flags} <= flags, command
        assert {"--log-level"} < flags <= set(re.findall(r"--[\w-]+", show(command, "--help"))), command


def test_configuration_page_lists_the_variables_that_do_not_follow_from_a_flag(tmp_path):
    generate([], tmp_path)
    page = (tmp_path / "reference/configuration.md").read_text()
    for variable in ("KVFERRY_PREFILL_URLS", "KVFERRY_ENGINE_ROLE", "KVFERRY_ERASE_TENANT", "KVFERRY_WEIGHTS_VERSION"):
        assert f"`{variable}`" in page
    assert "KVFERRY_MAX_REQUESTS" not in page


def test_metric_names_and_types_match_the_exposition(tmp_path):
    generate([], tmp_path)
    text = generate_latest(Metrics().registry) + generate_latest(Metrics(SIDECAR_TABLE, SIDECAR_PREFIX).registry)
    exposed = re.findall(r"^# TYPE (\w+)(?<!_created) (\w+)", text.decode(), re.MULTILINE)
    assert ("kvferry_requests_total", "counter") in exposed
    page = (tmp_path / "reference/metrics.md").read_text()
    types = dict(re.findall(r"^\| `(kvferry_\w+)` \| (\w+)", page, re.MULTILINE))
    repeated = re.findall(r"kvferry_\w+", re.search(r"These are like the router's.*", page)[0])
    assert types | {name: types[name.replace("_sidecar", "")] for name in repeated} == dict(exposed)
