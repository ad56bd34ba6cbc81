"""The guide's lines on real SGLang, with the router and each server in a network namespace of its own."""

import itertools
import json
import os
import time
from functools import partial

import pytest

from tests.sglang.support.servers import CPU_ARGUMENTS, CPU_ENVIRONMENT, PAGE_SIZE, PYTHON, build_hicache_arguments
from tests.support.readme_fleets import ReadmeFleet, serves_request
from tests.support.sites import Site

pytestmark = [pytest.mark.extended, pytest.mark.skipif(os.getuid() != 0, reason="needs root for namespaces")]

FLAGS = (
    *("--served-model-name=tiny", "--dtype=float32", "--host=0.0.0.0", "--port=8080", f"--page-size={PAGE_SIZE}"),
    *("--max-total-tokens=4096", "--max-running-requests=8", *CPU_ARGUMENTS),
)


@pytest.mark.parametrize("has_redis", [False, True], ids=["one router", "two routers on Redis"])
def test_servers_join_with_the_token_and_outlast_their_routers_and_certificates(tmp_path, model, has_redis):
    def count_stored_tokens(host, tokens):
        response = host.post("/generate", input_ids=tokens, sampling_params={"max_new_tokens": 1})
        return (response["meta_info"].get("cached_tokens_details") or {}).get("storage")

    with Site(tmp_path) as site:
        fleet = ReadmeFleet(site, has_redis=has_redis, expires_soon=True)
        hosts = [site.add_host(name) for name in ("first", "second")]
        for host in hosts:
            sidecar = {"directory": fleet.directory, "store_bytes": "32MiB"}
            variables = {"KVFERRY_SIDECAR": json.dumps(sidecar), "SGLANG_HOST_IP": host.ip}
            command = (PYTHON, "-m", "tests.sglang.support.launch_server", f"--model-path={model}", *FLAGS)
            host.start(*command, *build_hicache_arguments(), env=fleet.admit(os.environ | CPU_ENVIRONMENT | variables))
        site.wait_for(lambda: fleet.head.log.read_text().count("instance is ready") >= 2, 600)
        fleet.let_certificates_expire()
        site.wait_for(lambda: fleet.has_renewed(hosts), 300)
        site.wait_for(lambda: fleet.list_states() == ["ready", "ready"])
        first_tokens = itertools.count(5)

        def crosses_store():
            """Use a new prompt each time, because a miss leaves it in the second server's own cache."""
            tokens = [next(first_tokens)] + [5] * 400
            assert not count_stored_tokens(hosts[0], tokens)
            time.sleep(2)
            return count_stored_tokens(hosts[1], tokens)

        site.wait_for(crosses_store)
        for head in fleet.heads:
            site.wait_for(partial(serves_request, head))
