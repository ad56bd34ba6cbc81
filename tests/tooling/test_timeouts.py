"""A hung test fails at its timeout, and the run continues."""

import os
import re
import shutil
import subprocess
import sys

import pytest

HANGING = """
import asyncio, time, pytest, uvloop

@pytest.fixture
async def stuck():
    yield
    await asyncio.Event().wait()

@pytest.mark.timeout(0.3)
async def test_waiting():
    await asyncio.Event().wait()

@pytest.mark.timeout(0.3)
async def test_callback():
    asyncio.get_running_loop().call_soon(time.sleep, 1000)
    await asyncio.Event().wait()

@pytest.mark.timeout(0.3)
async def test_clean_up():
    try:
        await asyncio.Event().wait()
    finally:
        await asyncio.Event().wait()

@pytest.mark.timeout(0.3)
async def test_teardown(stuck):
    await asyncio.Event().wait()

async def test_next():
    assert isinstance(asyncio.get_running_loop(), uvloop.Loop) == ("router" in __file__)
"""


@pytest.mark.slow
def test_hung_tests_fail_on_uvloop_and_on_asyncio(tmp_path, pytestconfig):
    """The example runs under the real conftest.py, which selects uvloop by a test's path."""
    suite = tmp_path / "suite"
    folders = ("tests/router", "tests/other")
    for folder in folders:
        (suite / folder).mkdir(parents=True)
        (suite / folder / "test_hanging.py").write_text(HANGING)
    shutil.copy(pytestconfig.rootpath / "tests/conftest.py", suite)
    shutil.copy(pytestconfig.rootpath / "pyproject.toml", suite)
    env = {**os.environ, "PYTHONPATH": str(pytestconfig.rootpath), "PYTEST_ADDOPTS": ""}
    command = [sys.executable, "-P", "-m", "pytest", "-v", "--tb=line", "-p", "no:randomly", f"--basetemp={tmp_path}/tmp"]
    output = subprocess.run(command, cwd=suite, env=env, capture_output=True, text=True, check=False, timeout=120).stdout
    outcomes = dict(reversed(re.findall(r"^(tests/\S+) ([A-Z]+) ", output, re.MULTILINE)))
    for folder in folders:
        for name in ("waiting", "callback", "clean_up", "teardown"):
            # On a busy machine, the time can run out during the set-up.
            assert outcomes[f"{folder}/test_hanging.py::test_{name}"] in ("FAILED", "ERROR"), output
        assert outcomes[f"{folder}/test_hanging.py::test_next"] == "PASSED", output
    assert output.count("from pytest-timeout") >= 8
