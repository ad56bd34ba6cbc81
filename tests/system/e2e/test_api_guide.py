"""The examples in docs/reference/api.md run as written, with the address and key that ``kvferry up`` prints."""

import os
import re
import shutil
import subprocess
import sys

import pytest

from tests.support import released
from tests.support.daemons import ROOT

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

GUIDE = "docs/reference/api.md"
PROMPT = "The guide to the admin API looks for this prompt in the cache."  # 62 tokens, so 3 blocks


@pytest.mark.parametrize(
    ("start", "expected"),
    [
        ("grpcurl", r'"num_?[cC]ached_?[bB]locks": 3'),
        ("curl", "never_stored"),
        ("import", "6 blocks pinned on prefill-0, decode-0"),
    ],
)
@pytest.mark.parametrize("is_released", [False, True], ids=["current", "released"])
def test_api_guide_example_runs(shared_cluster, tmp_path, is_released, start, expected):
    if is_released:
        released.extract(tmp_path, released.LATEST, GUIDE)
    guide = ((tmp_path if is_released else ROOT) / GUIDE).read_text()
    [(language, code)] = re.findall(rf"```(\w+)\n({start} .*?)```", guide, re.DOTALL)
    if language == "sh" and not shutil.which(start):
        pytest.skip(f"{start} is not installed")
    shared_cluster.complete(prompt=PROMPT, max_tokens=2, ignore_eos=True).raise_for_status()
    key, address = re.search(r"/admin#key=(\S+)\ngRPC admin API +(\S+)", shared_cluster.output).groups()
    variables = {"ADMIN": address, "KEY": key, "ROUTER": shared_cluster.url, "PROMPT": PROMPT, "no_proxy": "127.0.0.1"}
    command = ["sh", "-ec", code] if language == "sh" else [sys.executable, "-c", code]
    output = subprocess.run(command, env=os.environ | variables, stdout=subprocess.PIPE, text=True, check=True).stdout
    assert re.search(expected, output)
    assert not [secret for secret in (key, PROMPT) if secret in shared_cluster.logs()]
