"""The reports of features reach every process of one engine, and no other engine."""

import multiprocessing
import subprocess
import sys
from concurrent.futures import ProcessPoolExecutor

import pytest

from kvferry.common.protocol.features import FeatureOff, OptionalFeature
from kvferry.workers.features import journal, report_off, report_on
from kvferry.workers.features.journal import find_journal, open_journal

STORE = OptionalFeature.STORE
OTHER_ENGINE = """
from kvferry.workers.features import OptionalFeature, open_journal, report_off, report_on

assert not open_journal().list_off()
report_off(OptionalFeature.HANDOFFS, "it is elsewhere")
print(*open_journal().export_changes())
report_on(OptionalFeature.HANDOFFS)
print(*open_journal().export_changes())
"""


@pytest.fixture(autouse=True)
def _start_a_new_engine(monkeypatch):
    monkeypatch.setattr(journal, "_journals", {})
    monkeypatch.setenv(journal._VARIABLE, "an-earlier-engine /proc/self/fd/0")


def list_off():
    return open_journal().list_off()


def test_feature_is_off_while_any_running_process_reports_it_as_off():
    open_journal()
    spawn = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(1, spawn) as server:
        with ProcessPoolExecutor(1, spawn) as rank:
            rank.submit(report_off, STORE, "it is lost").result()
            report_off(STORE, "it is lost")
            assert server.submit(list_off).result() == list_off() == [FeatureOff("store", "it is lost")]
            report_on(STORE)
            rank.submit(report_off, STORE, "it is refused", is_expected=True).result()
            assert server.submit(list_off).result() == list_off() == [FeatureOff("store", "it is refused", expected=True)]
        assert server.submit(list_off).result() == list_off() == []


def test_feature_status_changes_are_imported_from_other_hosts_but_own_stale_changes_are_ignored():
    report_off(STORE, "it is lost")
    [outdated] = open_journal().export_changes()
    turned_off, turned_on = subprocess.check_output([sys.executable, "-c", OTHER_ENGINE], text=True).splitlines()
    report_on(STORE)
    open_journal().import_change(outdated)
    assert list_off() == []
    open_journal().import_change(turned_off)
    assert list_off() == [FeatureOff("handoffs", "it is elsewhere")]
    open_journal().import_change(turned_on)
    assert list_off() == []


def test_child_process_does_not_report_disabled_features_into_an_unrelated_file_with_a_reused_fd(monkeypatch, tmp_path):
    monkeypatch.setattr(multiprocessing, "parent_process", object)
    with (tmp_path / "file").open("w") as file:
        monkeypatch.setenv(journal._VARIABLE, f"kvferry-features-0 /proc/self/fd/{file.fileno()}")
        report_off(STORE, "it is lost")
    assert (tmp_path / "file").read_text() == ""
    assert list_off() == [FeatureOff("store", "it is lost")]


def test_disabled_feature_is_logged_once_and_without_credentials(caplog):
    for _ in range(2):
        report_off(STORE, "it cannot reach redis://user:hunter2@host")
    assert caplog.messages == ["the feature store is off, because it cannot reach redis://***@host"]
    assert "hunter2" not in str(list_off())


def test_withdrawing_a_report_opens_no_journal():
    report_on(STORE)
    assert find_journal() is None
