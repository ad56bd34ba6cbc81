"""Logging set-up, tested in a subprocess because it changes global state."""

import json
import subprocess
import sys

SCRIPT = """
from logging import getLogger
from kvferry import logs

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
from kvferry import logs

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
