"""The generated reference pages agree with ``--help`` and with the Prometheus output."""

import re
import runpy
from pathlib import Path

import pytest
from prometheus_client import generate_latest

from kvferry.cli import main
from kvferry.common.metrics import SIDECAR_PREFIX, SIDECAR_TABLE, Metrics

generate = runpy.run_path(str(Path(__file__).parents[2] / "docs" / "generate.py"))["main"]


def test_check_reports_stale_pages_without_writing(tmp_path):
    assert generate(["--check"], tmp_path) == 1
    assert generate([], tmp_path) == 0
    assert generate(["--check"], tmp_path) == 0
    (tmp_path / "reference/metrics.md").write_text("stale")
    assert generate(["--check"], tmp_path) == 1
    assert (tmp_path / "reference/metrics.md").read_text() == "stale"


def test_page_of_a_removed_command_fails_the_check_and_is_deleted(tmp_path, capsys):
    generate([], tmp_path)
    orphan = tmp_path / "reference/commands/removed.md"
    orphan.write_text("# kvferry removed\n")
    assert generate(["--check"], tmp_path) == 1
    assert "commands/removed.md belongs to no command" in capsys.readouterr().err
    assert orphan.exists()
    assert generate([], tmp_path) == 0
    assert not orphan.exists()


def test_every_flag_is_named_by_the_help_and_documented_on_its_page(tmp_path, capsys):
    def show(command, flag):
        with pytest.raises(SystemExit, match="0"):
            main([*command.split(), flag])
        return capsys.readouterr().out

    generate([], tmp_path)
    common = (tmp_path / "reference/configuration.md").read_text()
    pages = "".join("\n" + page.read_text() for page in (tmp_path / "reference/commands").iterdir())
    assert "## kvferry bench router" not in pages
    pages += (tmp_path / "contributing/benchmarks/commands.md").read_text()
    by_command = dict(section.split("\n", 1) for section in re.split(r"\n##? kvferry ", pages)[1:])
    assert {"up", "daemon", "blocks", "blocks find", "bench vllm", "bench router", "sim plan"} < set(by_command)
    for command in by_command.keys() - {"bench", "sim"}:
        flags = set(re.findall(r"^  (--[\w-]+)", show(command, "--help-all"), re.MULTILINE))
        assert {"--log-level"} < flags <= set(re.findall(r"`(--[\w-]+)", common + by_command[command])), command
        assert flags <= set(re.findall(r"--[\w-]+", show(command, "--help"))), command
    assert pages.count("| `--rdma-devices ") == 1


def test_metric_names_and_types_match_the_exposition(tmp_path):
    generate([], tmp_path)
    text = generate_latest(Metrics().registry) + generate_latest(Metrics(SIDECAR_TABLE, SIDECAR_PREFIX).registry)
    exposed = re.findall(r"^# TYPE (\w+)(?<!_created) (\w+)", text.decode(), re.MULTILINE)
    assert ("kvferry_requests_total", "counter") in exposed
    page = (tmp_path / "reference/metrics.md").read_text()
    types = dict(re.findall(r"^\| `(kvferry_\w+)` \| (\w+)", page, re.MULTILINE))
    repeated = re.findall(r"kvferry_\w+", re.search(r"These are like the router's.*", page)[0])
    assert types | {name: types[name.replace("_sidecar", "")] for name in repeated} == dict(exposed)
