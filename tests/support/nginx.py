"""Runs a real nginx on loopback in front of a router, with the manual's recipe or with nothing but ``proxy_pass``."""

import contextlib
import re
import shutil
import subprocess

import pytest

from tests.fakes import https
from tests.fakes.vllm import free_port
from tests.support.daemons import ROOT
from tests.system.e2e.cluster_process import wait_until

USER = "operator"
PASSWORD = "open-sesame"  # noqa: S105
BARE = "events { worker_connections 4096; } http { server { listen 443; location / { proxy_pass http://127.0.0.1:8000; } } }"
[RECIPE] = re.findall(r"```nginx\n(.*?)```", (ROOT / "docs/deploy/routers.md").read_text(), re.DOTALL)


@contextlib.contextmanager
def run_nginx(config, router_url, folder):
    """Yield the router's URL behind nginx. Only the addresses and paths in ``config`` change. The CA is ``folder/ca.crt``."""
    program = shutil.which("nginx") or shutil.which("/usr/sbin/nginx") or pytest.skip("nginx is not installed")
    shutil.copytree(https.get_ca_file().parent, folder, dirs_exist_ok=True)
    (folder / "htpasswd").write_text(f"{USER}:{{PLAIN}}{PASSWORD}\n")
    paths = "".join(f"{kind}_temp_path {folder}/{kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    address = f"127.0.0.1:{free_port()}"
    for old, new in {"127.0.0.1:8000": router_url.removeprefix("http://"), "listen 443": f"listen {address}"}.items():
        assert old in config
        config = config.replace(old, new)
    config = config.replace("/etc/nginx", str(folder)).replace("http {", f"http {{ access_log off; {paths}")
    (folder / "nginx.conf").write_text(f"daemon off; master_process off; pid {folder}/pid; error_log stderr;\n{config}")
    process = subprocess.Popen([program, "-p", folder, "-c", folder / "nginx.conf"])
    try:
        wait_until((folder / "pid").exists, 30, "nginx listens")
        scheme = "https" if " ssl " in config else "http"
        prefix = "/llm" if "/llm/" in config else ""
        yield f"{scheme}://{address}{prefix}"
    finally:
        process.kill()
        process.wait()
