"""Checks that a stream continues between a release and the current code, in both directions."""

import json
import subprocess
import sys

import pytest

from kvferry.common.protocol.trails import SILENT_HEAD
from tests.compat import snapshots, trails
from tests.compat.trails import COMPUTATION
from tests.support import released

pytestmark = pytest.mark.parametrize("release", [snapshots.LATEST])


def build_undisturbed(api):
    return "".join(trails.build_event(api, 1, text) for text in trails.TEXTS if text)


@pytest.mark.parametrize("api", trails.EVENTS)
def test_stream_begun_on_an_engine_of_an_earlier_release_resumes_on_current_code(release, api):
    response = snapshots.load("trails", release)[api]["response"]
    assert SILENT_HEAD.decode() in response
    assert trails.resume(api, response, computation=COMPUTATION) == build_undisturbed(api)


@pytest.mark.parametrize("api", trails.EVENTS)
def test_stream_recorded_by_a_router_of_an_earlier_release_resumes_on_current_code(release, api):
    recorded = snapshots.load("trails", release)[api]
    rest = trails.relay(trails.serve(api, recorded["trail"], computation=COMPUTATION))
    assert recorded["events"] + rest["events"] == build_undisturbed(api)


def test_earlier_release_resumes_streams_begun_on_current_code(release, tmp_path):
    responses = {api: trails.serve(api, computation=COMPUTATION) for api in trails.EVENTS}
    assert all(COMPUTATION.weights in response for response in responses.values())
    command = [*released.check_out(tmp_path / release, release), sys.executable, "-P", trails.__file__, "resume"]
    received = json.loads(subprocess.check_output(command, input=json.dumps(responses), text=True))
    assert received == {api: build_undisturbed(api) for api in trails.EVENTS}
