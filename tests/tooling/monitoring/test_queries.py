"""Checks the alert rules and the Grafana dashboard with promtool, and against the metric definitions."""

import ast
import json
import re
import shutil
import subprocess
from pathlib import Path

import promql_parser as promql
import pytest
import yaml

from kvferry.common import metrics
from kvferry.errors import Reason

ROOT = Path(__file__).parents[3]
ALERTS = ROOT / "docker/monitoring/alerts.yaml"
CASES = Path(__file__).with_name("alert_cases.yaml")
RULES = [rule for group in yaml.safe_load(ALERTS.read_text())["groups"] for rule in group["rules"]]
PANELS = json.loads(ALERTS.with_name("grafana-dashboard.json").read_text())["panels"]
TARGETS = [
    (each["expr"].replace("$__rate_interval", "1m"), each["legendFormat"])
    for panel in PANELS
    for each in panel.get("targets", ())
]
SCRAPE_LABELS = {"job", "instance", "namespace"}
OUTCOMES = {"ok", "refused", "too_large", "complete", "found", "wrong", *(reason.value for reason in Reason)}

needs_promtool = pytest.mark.skipif(not shutil.which("promtool"), reason="promtool is not installed")


def list_series():
    """Return the labels of each series. The connector's are read from its source, because importing it needs vLLM."""
    statements = ast.parse((ROOT / "workers/vllm/roles/stats.py").read_text()).body
    [counters] = [each.value for each in statements if isinstance(each, ast.Assign) and each.targets[0].id == "_COUNTERS"]
    series = {"up": set()} | {f"vllm:kvferry_{name}_total": set() for name in ast.literal_eval(counters)}
    series["vllm:kvferry_first_tokens_total"] = {"outcome"}
    for prefix, table in (("kvferry_", metrics.TABLE), (metrics.SIDECAR_PREFIX, metrics.SIDECAR_TABLE)):
        for row in table:
            suffix, *extra = {"counter": ["_total"], "gauge": [""], "histogram": ["_bucket", "le"]}[row.kind.value]
            series[prefix + row.name + suffix] = {*row.labels, *extra}
            if row.kind is metrics.Kind.HISTOGRAM:
                series[f"{prefix}{row.name}_count"] = set(row.labels)
    return series


SERIES = list_series()


def infer_labels(node):
    """Return the labels of an expression's result, asserting that each metric and label that it uses exists."""
    match node:
        case promql.VectorSelector():
            assert node.name in SERIES
            labels = SERIES[node.name] | SCRAPE_LABELS
            for matcher in node.matchers.matchers:
                assert matcher.name in labels
                assert matcher.name != "outcome" or set(matcher.value.split("|")) <= OUTCOMES
            return labels
        case promql.AggregateExpr():
            kept = set(node.modifier.labels if node.modifier else ())
            assert kept <= infer_labels(node.expr)
            return kept
        case promql.BinaryExpr():
            labels = infer_labels(node.lhs) | infer_labels(node.rhs)
            if node.modifier and node.modifier.matching:
                assert set(node.modifier.matching.labels) <= labels
            return labels
        case promql.Call():
            return set().union(*map(infer_labels, node.args))
        case promql.MatrixSelector():
            return infer_labels(node.vector_selector)
        case promql.ParenExpr():
            return infer_labels(node.expr)
    assert isinstance(node, promql.NumberLiteral)
    return set()


def promtool(*arguments):
    done = subprocess.run(["promtool", *arguments], capture_output=True, text=True, timeout=200, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_alerts_use_existing_metrics_and_labels():
    for rule in RULES:
        assert set(re.findall(r"\$labels\.(\w+)", str(rule["annotations"]))) <= infer_labels(promql.parse(rule["expr"]))


def test_dashboard_uses_existing_metrics_and_labels():
    assert TARGETS
    for query, legend in TARGETS:
        assert set(re.findall(r"{{(\w+)}}", legend)) <= infer_labels(promql.parse(query))


@pytest.mark.parametrize("query", ["rate(kvferry_requests[1m])", 'kvferry_nodes{path="tcp"}', "sum by (path) (kvferry_nodes)"])
def test_query_checker_detects_unknown_metric_and_label_names(query):
    with pytest.raises(AssertionError):
        infer_labels(promql.parse(query))


def test_every_alert_has_a_test_case_and_is_documented():
    names = [rule["alert"] for rule in RULES]
    assert [case["name"] for case in yaml.safe_load(CASES.read_text())["tests"]] == names
    assert all(rule["annotations"]["summary"] and rule["annotations"]["description"] for rule in RULES)


@needs_promtool
@pytest.mark.slow
def test_alerts_fire_only_for_unhealthy_targets():
    promtool("test", "rules", CASES)


@needs_promtool
@pytest.mark.slow
def test_promtool_accepts_the_rules_and_the_dashboard_queries(tmp_path):
    rules = [{"record": f"panel{index}", "expr": query} for index, (query, _) in enumerate(TARGETS)]
    (tmp_path / "panels.yaml").write_text(yaml.safe_dump({"groups": [{"name": "panels", "rules": rules}]}))
    promtool("check", "rules", "--lint-fatal", ALERTS, tmp_path / "panels.yaml")
