"""Logging set-up, tested in a subprocess because it changes global state."""

import json
import subprocess
import sys

import pytest

from kvferry.common.logs import shown

SCRIPT = """
from logging import getLogger
from kvferry.common import logs

logs.set_up("daemon[100%]", "info")
for name in ("httpx", "httpx2", "huggingface_hub.file_download"):
    getLogger(name).info("HTTP Request")
getLogger("httpx").warning("retrying")
getLogger("kvferry").info("using %s", "redis://:hunter2@redis:6379")
"""


def test_logs_omit_http_client_requests_and_credentials():
    done = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, text=True, timeout=60, check=True)
    messages = [line.partition("daemon[100%] ")[2] for line in done.stderr.splitlines()]
    assert messages == ["httpx retrying", "kvferry using redis://***@redis:6379"]


JSON_SCRIPT = r"""
from logging import getLogger
from kvferry.common import logs

logs.set_up("router", "info", logs.LogFormat.JSON)
url = "redis://:hunter2@redis:6379"
fields = logs.shown(request='a"\nb', bytes=42, seconds=float("inf"), url=url, absent=None)
getLogger("kvferry").error("failed: %s", fields, exc_info=OSError(url))
"""


def test_json_logs_are_single_lines_with_typed_fields_and_no_credentials():
    done = subprocess.run([sys.executable, "-c", JSON_SCRIPT], capture_output=True, text=True, timeout=60, check=True)
    [entry] = map(json.loads, done.stderr.splitlines())
    assert (entry["level"], entry["process"], entry["request_id"]) == ("error", "router", 'a"\nb')
    assert entry["fields"] == {"bytes": 42, "seconds": "inf", "url": "redis://***@redis:6379"}
    assert entry["exception"].startswith("OSError")
    assert "hunter2" not in done.stderr


UNTRUSTED_SCRIPT = r"""
import sys
from logging import getLogger
from kvferry.common import logs

logs.set_up("router", "info", logs.LogFormat(sys.argv[1]))
text = "x\x1b[2J\n2030-01-01 00:00:00,000 INFO forged"
getLogger("kvferry").error("tenant %s", text, exc_info=ValueError(text))
for quoted in (
    b"Authorization: Bearer hunter2\r",
    {"x-api-key": "hunter2", "accept": "kept"},
    [(b"X-Kvferry-Key", b"hunter2")],
    "<CIMultiDict('authorization': 'Basic hunter2')>",
    b"Bearer hunter2'hunter2\r",
):
    getLogger("library").error("sending %r failed", quoted, exc_info=ValueError(quoted))
"""


@pytest.mark.parametrize("log_format", ["text", "json"])
def test_logging_untrusted_text_cannot_leak_credentials_emit_control_characters_or_forge_log_lines(log_format):
    command = [sys.executable, "-c", UNTRUSTED_SCRIPT, log_format]
    lines = (log := subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stderr).splitlines()
    assert all(line.isprintable() for line in lines)
    assert sum(not line.startswith(" ") for line in lines) == 6
    assert ("hunter2" in log, "kept" in log) == (False, True)


def test_log_fields_are_escaped_when_an_engines_own_log_handlers_print_them():
    assert shown(request="a\x1b\nü") == r"request=a\x1b\nü"
