"""Released engines hand off to this version's and back, if their sidecars have one version. Other sidecars refuse each other."""

import itertools
import json
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager

import pytest

from kvferry.errors import VersionMismatchError
from kvferry.transfer.exchange.turns import Turns
from tests.compat import versioned_engines
from tests.support import released
from tests.support.certificates import Pki
from tests.support.daemons import Daemon

pytestmark = pytest.mark.slow

# The versions of an engine and of its sidecar.
PAIRS = [("old/new", "new/new"), ("old/old", "new/old"), ("old/new", "old/new"), ("new/old", "new/old")]
QUIET_SECONDS = 0.05
_numbers = itertools.count()


@pytest.fixture
def slow_link(monkeypatch):
    """Current engines split their loads into single blocks, where the sender allows that."""
    monkeypatch.setattr(Turns, "choose_part_bytes", lambda *_: 1)


class ReleasedHost:
    def __init__(self, process):
        self._process = process

    def call(self, *arguments):
        print(json.dumps(arguments), file=self._process.stdin, flush=True)
        response = json.loads(self._process.stdout.readline())
        assert "error" not in response, response["error"]
        return response["result"]


class Versions:
    """A host for the engines of each version, and two sidecars of each."""

    def __init__(self, folder, commit, stack, *flags):
        within = released.check_out(folder / "released", commit)
        command = [*within, sys.executable, versioned_engines.__file__]
        process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
        stack.callback(process.kill)
        self.hosts = {"old": ReleasedHost(process), "new": versioned_engines.Host()}
        self.sidecars = {}
        directory = f"unix:{folder}/absent.sock" if commit == released.COMMIT else ""  # The first release must name one.
        for version, side in itertools.product(self.hosts, range(2)):
            sidecar = Daemon(
                f"{version}{side}", folder, directory, *flags, pool_bytes=1 << 20, within=within * (version == "old")
            )
            stack.callback(sidecar.kill)
            self.sidecars[version, side] = sidecar

    @contextmanager
    def open_engine(self, instance, side, *options):
        engine, sidecar = instance.split("/")

        def call(*arguments):
            return self.hosts[engine].call(str(self.sidecars[sidecar, side].socket_dir), *arguments)

        try:
            yield call, call("open", *options)
        finally:
            call("close")

    def hand_off_and_back(self, pair, kinds, tp_sizes=(1, 1), max_tp_size=0):
        with (
            self.open_engine(pair[0], 0, kinds[0], tp_sizes[0], max_tp_size) as first,
            self.open_engine(pair[1], 1, kinds[1], tp_sizes[1], max_tp_size) as second,
        ):
            for ((prefill, sources), (decode, targets)), is_early in itertools.product(
                [(first, second), (second, first)], [False, True]
            ):
                request = f"r{next(_numbers)}"
                if is_early:
                    decode("load", request, sources, is_early)
                    time.sleep(QUIET_SECONDS)  # The request usually arrives first.
                prefill("prefill", request, len(targets))
                if not is_early:
                    decode("load", request, sources, is_early)
                decode("wait", request, True)
                prefill("wait", request, False)
        assert not any("Traceback" in sidecar.log.read_text() for sidecar in self.sidecars.values())


def mark_pair(pair):
    """CI has each kind of instance hand off to a current one, and leaves out the pairs without one."""
    return () if "new/new" in pair else pytest.mark.extended


def mark_commits(*in_ci):
    """Return the releases after the first, of which CI has time only for some."""
    return [pytest.param(commit, marks=() if commit in in_ci else pytest.mark.extended) for commit in released.COMMITS[1:]]


@pytest.fixture(scope="module", params=mark_commits("7078a28", released.COMMITS[-1]))
def versions(tmp_path_factory, request):
    with ExitStack() as stack:
        yield Versions(tmp_path_factory.mktemp("versions"), request.param, stack)


@pytest.mark.parametrize("pair", [pytest.param(pair, marks=mark_pair(pair), id="-".join(pair)) for pair in PAIRS])
@pytest.mark.parametrize(
    ("kinds", "tp_sizes", "max_tp_size"),
    [
        (("arena", "arena"), (1, 1), 0),
        (("arena", "arena"), (2, 1), 0),
        (("staged", "staged"), (2, 2), 0),
        (("staged", "staged"), (1, 2), 0),
        (("staged", "arena"), (2, 1), 2),
        (("client", "client"), (1, 1), 0),
        (("client", "client"), (2, 1), 0),
    ],
    ids=str,
)
def test_earlier_releases_except_the_oldest_hand_off_kv_to_and_from_the_current_one(versions, pair, kinds, tp_sizes, max_tp_size):
    versions.hand_off_and_back(pair, kinds, tp_sizes, max_tp_size)


@pytest.mark.parametrize("versions", [released.COMMITS[-1]], indirect=True)  # Release 0.2 logs a traceback when it is refused.
@pytest.mark.parametrize("pair", [("old/old", "new/new"), ("new/new", "old/old")], ids=["from old", "to old"])
def test_sidecars_of_different_data_plane_versions_refuse_a_handoff(versions, pair):
    with (
        versions.open_engine(pair[0], 0, "client", 1, 0) as (prefill, sources),
        versions.open_engine(pair[1], 1, "client", 1, 0) as (decode, _),
    ):
        prefill("prefill", "refused", 1)
        decode("load", "refused", sources, False)
        with pytest.raises((AssertionError, VersionMismatchError), match="different version of the data-plane"):
            decode("wait", "refused", True)


@pytest.mark.usefixtures("slow_link")
@pytest.mark.parametrize("kind", ["arena", "staged", "client"])
def test_earlier_releases_serve_the_small_parts_of_a_slow_link(versions, kind):
    for pair in PAIRS[:2]:
        versions.hand_off_and_back(pair, (kind, kind))


@pytest.mark.parametrize("commit", mark_commits(released.COMMITS[-1]))
def test_earlier_releases_except_the_oldest_hand_off_kv_with_the_current_one_under_mtls(tmp_path, commit):
    with ExitStack() as stack:
        versions = Versions(tmp_path, commit, stack, f"--mtls-dir={Pki(tmp_path / 'pki') / 'sidecar'}")
        for pair, kind in itertools.product(PAIRS[:2], ("staged", "client")):
            versions.hand_off_and_back(pair, (kind, kind))


@pytest.mark.usefixtures("slow_link")
def test_oldest_kvferry_release_hands_off_kv_to_and_from_the_current_one(tmp_path):
    """It has neither staging nor a client, and its sidecar serves one rank."""
    with ExitStack() as stack:
        versions = Versions(tmp_path, "0a052db", stack)
        for pair in PAIRS:
            versions.hand_off_and_back(pair, ("arena", "arena"))
        versions.hand_off_and_back(("old/new", "new/new"), ("arena", "arena"), (1, 2), 2)
