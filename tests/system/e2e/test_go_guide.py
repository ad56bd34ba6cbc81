"""The Go example in docs/reference/api.md compiles and prints what the page shows."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.guides import ROOT, read_blocks, read_sessions
from tests.support.tiny_models import tiny_llama
from tests.system.e2e.cluster_process import started

PAGE = "reference/api.md"
PROMPT = " ".join(str(number) for number in range(1, 101))
HAS_PROGRAMS = all(map(shutil.which, ("go", "protoc", "protoc-gen-go", "protoc-gen-go-grpc")))
HAS_LIBRARY = Path("/usr/share/gocode/src/google.golang.org/grpc").is_dir()

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.slow,
    pytest.mark.extended,
    pytest.mark.skipif(not (HAS_PROGRAMS and HAS_LIBRARY), reason="needs Debian's Go packages: run make install-go"),
]


@pytest.mark.timeout(600)
def test_example_compiles_and_prints_the_documented_output(tmp_path):
    for folder in ("kvferry", "examples"):
        (tmp_path / folder).symlink_to(ROOT / folder)
    [build] = [block for block in read_blocks(PAGE, "sh") if "go build" in block]
    subprocess.run(["sh", "-ec", build], cwd=tmp_path, check=True)

    with started(tiny_llama(tmp_path / "model"), tmp_path / "run", "--pool-bytes=16MiB", mock=True) as cluster:
        cluster.complete(prompt=PROMPT, max_tokens=2, ignore_eos=True).raise_for_status()
        key, address = re.search(r"/admin#key=(\S+)\ngRPC admin API +(\S+)", cluster.output).groups()
        variables = {"ADMIN": address, "KEY": key, "PROMPT": PROMPT, "KVFERRY_ADMIN_KEY": "", "no_proxy": "127.0.0.1"}
        sessions = read_sessions(PAGE)
        printed = []
        for command, _ in sessions:
            script = f"{command} 2>&1"
            result = subprocess.run(
                ["sh", "-c", script], cwd=tmp_path, env=os.environ | variables, capture_output=True, check=False
            )
            printed.append(result.stdout.decode())
        assert printed
        assert printed == [output for _, output in sessions]
