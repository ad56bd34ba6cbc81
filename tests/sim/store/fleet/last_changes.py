"""Changes a value that has just been copied, and kills its sidecar right after the acknowledgement. No holder may serve it."""

from __future__ import annotations

import asyncio
from random import Random

_REPORT_SECONDS = 1.6  # after which the directory lists a copy


async def change_and_crash(world):
    """Play this in some runs, perhaps with a directory that has just restarted or with a full file system."""
    features = world.plan.features
    random = Random(f"last change {world.plan.seed} {world.loop.time()}")
    item = random.choice([each for each in world.list_current_items() if not each.tags])
    clients = [each for each in world.list_clients() if each.owns(item)]
    if "last_changes" not in features or not clients:
        return
    calls = world.calls
    world.log(f"a last change to {item}")
    await world.run_calls([(random.choice(clients), calls.put, item)], 0.0)
    await asyncio.sleep(random.choice((0.05, _REPORT_SECONDS)))
    for reader in random.sample(clients, len(clients)):
        await world.run_calls([(reader, calls.get, item)], 0.0)
    await asyncio.sleep(random.choice((0.0, 0.0, _REPORT_SECONDS)))
    author = random.choice(clients)
    if "restarting_directory" in features:
        await world.events.strike(random.choice(("empty_directory", "empty_directory", "fail_directory")))
        await asyncio.sleep(random.choice((0.0, 0.0, 1.0, 3.0)))
    if "full_file_systems" in features:
        world.is_calm = False
        await world.events.fill_file_system(random.choice((author, *clients)).host)

    async def change_and_kill(client, item):
        await random.choice((calls.delete, calls.put))(client, item)
        world.log(f"{client.host.name} is killed")
        world.is_calm = False
        client.host.crash()

    # The reads may be in flight when the change begins.
    racing = [(each, calls.get, item) for each in clients if random.random() < 0.3]
    await world.run_calls([*racing, (author, change_and_kill, item)], 0.002)
    if random.random() < 0.5 and not author.host.is_up:  # The client may have been killed first.
        author.host.clear_socket_dir()
    await world.run_calls([(each, calls.get, item) for each in world.list_clients() if each.owns(item)], 0.0)
