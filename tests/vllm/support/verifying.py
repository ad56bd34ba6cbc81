"""Puts a router of its own before a fleet for ``--verify-fleets``."""

import asyncio

from tests.fakes import verify
from tests.fakes.cluster import eventually
from tests.fakes.vllm import router_process
from tests.support import healthy_fleets


async def verify_fleet(prefill, decode, *flags, directory="", has_stores=False):
    """With that option, verify the instances at these URLs and end the test. Sidecars may announce them in ``directory``."""
    if not healthy_fleets.IS_ON:
        return
    flags += (f"--admin-key={verify.ADMIN_KEY}", "--stall-timeout=300")  # An interpreted step can exceed the default.
    if directory:
        is_redis = directory.startswith(("redis", "unix://"))
        flags += (f"--directory={directory}" if is_redis else f"--directory-listen={directory}",)
    async with router_process(prefill, decode, extra=flags) as http:
        await wait_until_listed(http.base_url, len({*prefill, *decode}), is_announced=bool(directory), has_stores=has_stores)
        await asyncio.to_thread(verify.verify_fleet, http.base_url)


async def wait_until_listed(url, num_instances, *, is_announced=True, has_stores=True):
    def is_complete(instance):
        has_name = instance["name"] != instance["url"] or not is_announced
        return instance["state"] == "ready" and has_name and ("host" in str(instance["tiers"]) or not has_stores)

    async def is_listed():
        await asyncio.sleep(0.25)
        listing = await asyncio.to_thread(verify.call, url, "ListInstances")
        return sum(is_complete(each) for each in listing["instances"] if each["url"]) == num_instances

    await eventually(is_listed, "the router lists all instances", 120)
