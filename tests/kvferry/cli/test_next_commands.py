"""The commands that ``kvferry up`` prints."""

import shlex

from kvferry.cli.up import list_next_commands


def test_commands_have_an_absolute_program_and_omit_the_default_router(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.argv", ["my env/bin/kvferry", "up"])
    program = str(tmp_path / "my env/bin/kvferry")
    _, status, verify = map(shlex.split, list_next_commands("http://127.0.0.1:8000", "tiny", "abc"))
    assert status == [program, "status"]
    assert verify == ["KVFERRY_ADMIN_KEY=abc", program, "verify"]


def test_ipv6_address_is_quoted():
    assert all("'http://[::1]:9000" in each for each in list_next_commands("http://[::1]:9000", "tiny", "abc"))
