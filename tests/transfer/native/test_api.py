"""Loading the native core."""

import subprocess
import sys

from kvferry.cli.checks import software


def test_import_without_the_core_fails_and_says_what_to_do():
    program = "import sys; sys.modules['kvferry.native._core'] = None; import kvferry.native"
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 1
    assert "reinstall kvferry" in result.stderr


def test_doctor_fails_without_the_core(monkeypatch):
    monkeypatch.setitem(sys.modules, "kvferry.transfer.native.verbs", None)
    row = software.native_core()
    assert (row.state.value, row.needed) == ("missing", True)
