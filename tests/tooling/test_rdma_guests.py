"""The runner of ``make test-rdma``, with a shell script in place of the guests' launcher."""

import pytest

from tests.rdma import guests


@pytest.fixture
def run(tmp_path):
    def run_script(script, tests=("a",), show=print):
        launcher = tmp_path / "launcher"
        launcher.write_text(f"#!/bin/sh\ncd '{tmp_path}'\n{script}\n")
        launcher.chmod(0o755)
        return guests.run_guests(launcher, tests, 2, show)

    return run_script


def test_each_file_gets_a_guest_that_reports_while_others_run(run, tmp_path):
    lines = []

    def show(line):
        lines.append(line)
        if len(lines) == 2:
            (tmp_path / "seen").touch()

    script = 'all=$*; echo "${all#*--durations=10 }"; until [ -e seen ]; do sleep 0.05; done; echo 1 passed'
    assert run(script, ("a::1", "b::1", "a::2", "c::1"), show) == []
    assert sorted(lines[:2]) == ["guest 1: a::1 a::2", "guest 2: b::1"]
    assert "guest 3: c::1" in lines


def test_failure_in_one_guest_fails_the_run(run):
    script = 'echo 1 passed; case "$*" in *" b") echo FAILED b; exit 1;; esac'
    assert run(script, ("a", "b")) == ["guest 2 exited with status 1\nFAILED b"]


def test_run_fails_if_all_tests_are_skipped(run):
    assert run("echo 1 skipped") == ["no test passed in a guest"]


def test_silent_guest_is_stopped(run, monkeypatch):
    monkeypatch.setattr(guests, "MAX_SILENT_SECONDS", 0)
    assert "guest 1 has printed nothing for 0 s" in run("exec sleep 1000")


def test_failure_of_a_silent_guest_names_its_running_test(run, monkeypatch):
    def lose_patience(_):
        monkeypatch.setattr(guests, "MAX_SILENT_SECONDS", 0)

    failures = run(r"printf 'a::ends PASSED\na::hangs '; exec sleep 1000", show=lose_patience)
    assert failures[0] == "guest 1 has printed nothing for 0 s\na::hangs"


@pytest.mark.parametrize(("jobs", "load", "num_guests"), [("auto", 0.2, 2), ("auto", 1, 1), ("auto", 7, 1), ("3", 7, 3)])
def test_only_idle_cores_get_a_guest_by_default(monkeypatch, jobs, load, num_guests):
    monkeypatch.setattr("os.sched_getaffinity", lambda _: {0, 1})
    monkeypatch.setattr("os.getloadavg", lambda: (load, 0, 0))
    monkeypatch.setattr(guests, "_GUEST_MIB", 1)
    assert guests.count_guests(jobs) == num_guests
