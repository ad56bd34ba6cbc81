"""The generated reference pages agree with ``--help`` and with the Prometheus output."""

import re
import runpy
from pathlib import Path

import pytest
from prometheus_client import generate_latest

from kvferry.cli import main
from kvferry.metrics import SIDECAR_PREFIX, SIDECAR_TABLE, Metrics

generate = runpy.run_path(str(Path(__file__).parents[2] / "docs" / "generate.py"))["main"]


def test_check_reports_stale_pages_without_writing(tmp_path):
    assert generate(["--check"], tmp_path) == 1
    assert generate([], tmp_path) == 0
    assert generate(["--check"], tmp_path) == 0
    (tmp_path / "reference/metrics.md").write_text("stale")
    assert generate(["--check"], tmp_path) == 1
    assert (tmp_path / "reference/metrics.md").read_text() == "stale"


def test_every_flag_in_the_help_is_documented(tmp_path, capsys):
    generate([], tmp_path)
    common, *sections = (tmp_path / "reference/configuration.md").read_text().split("\n## kvferry ")
    by_command = dict(section.split("\n", 1) for section in sections)
    assert {"up", "daemon", "blocks", "blocks find", "bench vllm"} < set(by_command)
    for command, section in by_command.items():
        with pytest.raises(SystemExit):
            main([*command.split(), "--help"])
        flags = set(re.findall(r"^  (--[\w-]+)", capsys.readouterr().out, re.MULTILINE))
        assert {"--log-level"} < flags <= set(re.findall(r"`(--[\w-]+)", common + section)), command


def test_metric_names_and_types_match_the_exposition(tmp_path):
    generate([], tmp_path)
    text = generate_latest(Metrics().registry) + generate_latest(Metrics(SIDECAR_TABLE, SIDECAR_PREFIX).registry)
    exposed = re.findall(r"^# TYPE (\w+)(?<!_created) (\w+)", text.decode(), re.MULTILINE)
    assert ("kvferry_requests_total", "counter") in exposed
    assert re.findall(r"^\| `(kvferry_\w+)` \| (\w+)", (tmp_path / "reference/metrics.md").read_text(), re.MULTILINE) == exposed
