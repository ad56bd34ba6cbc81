"""Starts vLLM instances with stores, and waits for their blocks."""

import asyncio

from tests.support.daemons import eventually
from tests.vllm.support.servers import ready
from tests.vllm.support.verifying import verify_fleet


async def start(deployment, model, **flags):
    instances = [await deployment.start(name, model, each) for name, each in flags.items()]
    await ready([instance.url for instance in instances])
    urls = [instance.url for instance in instances]
    await verify_fleet(urls, urls, directory=deployment.target, has_stores=True)
    for instance in instances:
        await instance.sidecar.ready(deployment.directory)
    return instances


async def wait_until_listed(instance):
    """Wait until the store holds nothing for a request, and the directory has had time to learn its blocks."""

    async def is_idle():
        return not (await instance.store_status()).holdings

    await instance.wait_until_free()
    await eventually(is_idle, "all blocks are sealed", 30)
    await asyncio.sleep(3)
