"""Logging set-up, tested in a subprocess because it changes global state."""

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
