"""The examples in docs/reference/api.md run as written, with the address and key that ``kvferry up`` prints."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

GUIDE = (Path(__file__).parents[3] / "docs" / "reference/api.md").read_text()
PROMPT = "The guide to the admin API looks for this prompt in the cache."  # 62 tokens, so 3 blocks


@pytest.mark.parametrize(
    ("start", "expected"),
    [
        ("grpcurl", r'"num_?[cC]ached_?[bB]locks": 3'),
        ("curl", "never_stored"),
        ("import", "6 blocks pinned on prefill-0, decode-0"),
    ],
)
def test_api_guide_example_runs(shared_cluster, start, expected):
    [(language, code)] = re.findall(rf"```(\w+)\n({start} .*?)```", GUIDE, re.DOTALL)
    if language == "sh" and not shutil.which(start):
        pytest.skip(f"{start} is not installed")
    shared_cluster.complete(prompt=PROMPT, max_tokens=2, ignore_eos=True).raise_for_status()
    key, address = re.search(r"/admin#key=(\S+)\ngRPC admin API +(\S+)", shared_cluster.output).groups()
    variables = {"ADMIN": address, "KEY": key, "ROUTER": shared_cluster.url, "PROMPT": PROMPT, "no_proxy": "127.0.0.1"}
    command = ["sh", "-ec", code] if language == "sh" else [sys.executable, "-c", code]
    output = subprocess.run(command, env=os.environ | variables, stdout=subprocess.PIPE, text=True, check=True).stdout
    assert re.search(expected, output)
    assert not [secret for secret in (key, PROMPT) if secret in shared_cluster.logs()]
