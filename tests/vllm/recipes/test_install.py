"""The README's lines for adding kvferry to a deployment, from a copy of the checkout to a hand-off between two hosts."""

import hashlib
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.daemons import ROOT
from tests.support.sites import PUBLIC, Site
from tests.support.tiny_models import tiny_llama
from tests.vllm.support.engines import ENVIRONMENT, START_SECONDS
from tests.vllm.support.fleet import expected_tokens, make_prompts
from tests.vllm.support.installed import OTHER_PYTHON

pytestmark = [
    pytest.mark.timeout(1800),
    pytest.mark.skipif(not OTHER_PYTHON or os.getuid() != 0, reason="needs root and vLLM: run make test-vllm"),
]

_SECTION = (ROOT / "README.md").read_text().partition("## Add it to your deployment")[2]
_INSTALL, _SERVE, *_ = re.findall(r"(?s)```sh\n(.*?)```", _SECTION)
_INSTALL_ROUTER, _START_ROUTER, _START_VLLM = _SERVE.strip().split("\n\n")
_CPU_FLAGS = "--dtype=float32 --enforce-eager --max-model-len=1024 --block-size=32 --num-gpu-blocks-override=256"
# Four installations build the same sources, so each unit is compiled once, and without optimization.
_COMPILER = """#!/bin/bash
[[ " $* " == *" -c "* ]] || exec c++ "$@"
output=${!#}
cached=$(dirname "$0")/$(basename "$output")
[[ -e $cached ]] && exec cp "$cached" "$output"
c++ "$@" -O0 && cp "$output" "$cached"
"""


def install_tools():
    """Return a folder with uv and the compiler, which keeps its objects until the core's sources change."""
    sources = b"".join(path.read_bytes() for path in sorted(ROOT.glob("kvferry/native/**/*.[ch]pp")))
    folder = ROOT / "build/readme" / hashlib.sha256(sources).hexdigest()[:8]
    if not folder.exists():
        subprocess.run([sys.executable, "-m", "pip", "install", "--quiet", f"--target={folder}", "uv"], check=True)
    (folder / "bin/cached-c++").write_text(_COMPILER)
    (folder / "bin/cached-c++").chmod(0o755)
    return folder / "bin"


def copy_checkout(target):
    subprocess.run(["git", "clone", "--quiet", "--shared", "--no-checkout", ROOT, target], check=True)
    files = "git ls-files -z --cached --others --exclude-standard ':!tests'"
    subprocess.run(["sh", "-c", f"{files} | xargs -0 cp --archive --parents -t {target}"], cwd=ROOT, check=True)
    return target


def create_vllm_environment(path, installer, tools):
    """Link vLLM's packages into a new environment, without kvferry and the gRPC packages that it must bring."""
    if installer == "uv":
        subprocess.run([tools / "uv", "venv", "--python", OTHER_PYTHON, path], check=True)
    else:
        subprocess.run([OTHER_PYTHON, "-m", "venv", path], check=True)
    source = Path(OTHER_PYTHON).parents[1]
    [packages] = path.glob("lib/*/site-packages")
    for seeded in packages.glob("setuptools*"):
        shutil.rmtree(seeded)
    omitted = re.compile(r"kvferry|pip\b|grpc(io)?_(status|health|reflection)")
    linked = [each for each in source.glob("lib/*/site-packages/*") if not omitted.match(each.name)]
    mode = "--link" if source.stat().st_dev == path.stat().st_dev else "--symbolic-link"
    subprocess.run(["cp", "--archive", "--remove-destination", mode, *linked, packages], check=True)
    (path / "bin/vllm").write_text((source / "bin/vllm").read_text().replace(str(source), str(path)))
    (path / "bin/vllm").chmod(0o755)
    return packages


def install(installer, tmp_path):
    """Run the README's installations, and return the variables and working directory of their shell."""
    tools = install_tools()
    venv = tmp_path / "venv"
    packages = create_vllm_environment(venv, installer, tools)
    versions = set(packages.glob("*.dist-info"))
    variables = os.environ | ENVIRONMENT | {"HOME": str(tmp_path), "VIRTUAL_ENV": str(venv), "CXX": str(tools / "cached-c++")}
    variables["PATH"] = f"{venv}/bin:{tools}:{os.environ['PATH']}"
    variables["KVFERRY_PATH"] = "tcp"  # These hosts share their memory.
    variables["PIP_COMPILE"] = "0"
    del variables["PYTHONPATH"]
    del variables["VLLM_HOST_IP"]
    shell = {"env": variables, "cwd": copy_checkout(tmp_path / "checkout")}

    lines = _INSTALL.replace("apt-get install", "apt-get --simulate install")
    router_checkout = copy_checkout(tmp_path / "router-checkout")
    with subprocess.Popen(["bash", "-ec", _INSTALL_ROUTER], env=variables, cwd=router_checkout) as router:
        output = subprocess.check_output(["bash", "-ec", lines], text=True, **shell)
    assert router.returncode == 0
    assert "compiled and loaded, with RDMA" in output
    assert versions < set(packages.glob("*.dist-info"))
    return shell


def check_handoff(shell, tmp_path):
    model = tiny_llama(tmp_path / "tiny", head_dim=32)
    prompt = make_prompts("installed")[0]
    [expected] = expected_tokens(model, [prompt])
    with Site(tmp_path) as site:
        router = site.add_host("head")
        prefill = site.add_host("prefill")
        decode = site.add_host("decode", is_public=True)
        router.start("bash", "-c", _START_ROUTER.replace("ROUTER", router.ip), **shell)
        serve = _START_VLLM.replace("ROUTER", router.ip).replace("MODEL", f"{model} {_CPU_FLAGS}")
        # An idle pool would not hand off, so the roles are fixed.
        prefill.start("bash", "-c", serve.replace("kv_both", "kv_producer"), **shell)
        decode.start("bash", "-c", serve.replace("kv_both", "kv_consumer"), **shell)

        def are_ready():
            instances = router.post("/admin/api/ListInstances").get("instances", [])
            return [each["state"] for each in instances] == ["ready", "ready"]

        site.wait_for(are_ready, START_SECONDS)
        sampling = {"max_tokens": len(expected), "temperature": 0, "ignore_eos": True, "return_token_ids": True}
        response = router.post("/v1/completions", model=str(model), prompt=prompt, **sampling)
        assert response["choices"][0]["token_ids"] == list(expected)
        assert response["kvferry"]["path"] == "tcp"
        assert response["kvferry"]["kv_bytes"] > 0
        assert PUBLIC not in str(router.post("/admin/api/ListInstances"))


@pytest.mark.parametrize("installer", ["uv", "pip"])
def test_readme_installs_kvferry_beside_vllm_and_hands_off_with_the_native_core(installer, tmp_path):
    check_handoff(install(installer, tmp_path), tmp_path)
