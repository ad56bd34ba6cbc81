"""Runs what the user docs of the latest release show: every ``kvferry`` command line, and the client's programs.

A command stops once its options are parsed. ``test_api_guide.py`` runs that release's calls of the admin API.
"""

import json
import re
import shlex
import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.compat.breaks import assert_none
from tests.support import released
from tests.support.daemons import ROOT
from tests.support.value_fleet import Process

pytestmark = pytest.mark.slow

_PLACEHOLDERS = {"$ROUTER": "http://router:8000", "$IP": "10.0.0.7", " FLAGS": ""}
_PARSE = """
import json, sys
from tests.compat import probe
probe.prepare()
print(json.dumps([probe.to_plain(probe.parse_command(tuple(words))) for words in json.load(sys.stdin)]))
"""


@pytest.fixture(scope="module")
def docs(tmp_path_factory):
    folder = tmp_path_factory.mktemp("docs")
    released.extract(folder, released.LATEST, "README.md", "docs/start", "docs/deploy", "docs/operate", "docs/reference")
    return folder


def list_blocks(page, language):
    return re.findall(rf"```(?:{language})\n(.*?)```", page.read_text(), re.DOTALL)


def list_commands(docs):
    """Yield the arguments of each ``kvferry`` command in a shell block, up to the first operator of the shell."""
    for page in sorted(docs.rglob("*.md")):
        text = "".join(list_blocks(page, "sh|console")).replace("\\\n", " ")
        for placeholder, value in _PLACEHOLDERS.items():
            text = text.replace(placeholder, value)
        for line in re.findall(r"^(?:\$ )?(?:\w+=\S+ )*kvferry (.*)", text, re.MULTILINE):
            yield tuple(shlex.split(re.split(r" [|&>;<]", line)[0], comments=True))


def test_every_documented_command_line_is_accepted(docs):
    commands = sorted(set(list_commands(docs)))
    assert len(commands) > 100
    output = subprocess.check_output([sys.executable, "-c", _PARSE], input=json.dumps(commands), text=True, cwd=ROOT)
    results = zip(commands, json.loads(output), strict=True)
    assert_none(f"kvferry {shlex.join(words)}: {result}" for words, result in results if str(result).startswith("exit status 2"))


def test_programs_of_the_client_guide_run(docs, tmp_path):
    put_and_get, _, _, values, *_ = list_blocks(docs / "docs/start/client.md", "python")
    program = put_and_get + values.replace("/run/kvferry", str(tmp_path))
    with ExitStack() as stack:
        sidecar = Process(tmp_path / "log", "ready for an engine", "daemon", f"--socket-dir={tmp_path}", "--store-bytes=64MiB")
        stack.callback(sidecar.kill)
        sidecar.wait_until_ready()
        assert subprocess.check_output([sys.executable, "-c", program], text=True) == "64 tokens were cached\n"
