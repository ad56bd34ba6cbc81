"""Update a rollout worker's weights after each training step. In a real job, each client runs on its own node."""

import asyncio

import torch

import kvferry


async def main() -> None:
    policy = torch.nn.Linear(256, 256)
    replica = torch.nn.Linear(256, 256)
    optimizer = torch.optim.SGD(policy.parameters(), lr=0.1)
    batch = torch.rand(8, 256)
    async with kvferry.AsyncClient() as trainer, kvferry.AsyncClient() as worker:
        for step in 1, 2, 3:
            optimizer.zero_grad()
            policy(batch).square().mean().backward()
            optimizer.step()
            handle = await trainer.publish_weights(f"run-7/step-{step}", policy.state_dict())  # a short string
            await worker.fetch_weights(handle, replica.state_dict())
            assert torch.equal(replica(batch), policy(batch))
            print(f"the worker runs {worker.weight_version}")


asyncio.run(main())
