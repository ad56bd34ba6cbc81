"""The chart passes a rack name, or the pod label that holds it, to the sidecars."""

import json

from tests.system.deploy.helm import render


def render_text(**sidecar):
    return json.dumps(list(render({"sidecar": sidecar}).values()))


def test_rack_setting_reaches_the_sidecars_environment():
    assert "KVFERRY_RACK" not in render_text()
    assert json.dumps({"name": "KVFERRY_RACK", "value": "0"}) in render_text(rack=0)
    assert "metadata.labels['example.com/rack']" in render_text(rackLabel="example.com/rack")
