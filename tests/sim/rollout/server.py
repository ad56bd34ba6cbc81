"""What the API servers of vLLM and SGLang have in common: an ASGI application for chats, inside the real middleware."""

from __future__ import annotations

from abc import ABC, abstractmethod
from contextlib import aclosing

from msgspec.json import encode

from kvferry.common.waiting import shield
from kvferry.workers.resume.middleware import CURRENT, ResumeMiddleware
from kvferry.workers.wanted_weights import WantedWeightsMiddleware
from tests.sim.rollout import model, training_checks
from tests.sim.rollout.adapter import Adapter, ProvingAdapter
from tests.sim.rollout.scheduler import AbortedError, EngineError, Job, Step
from tests.sim.rollout.sources import ORIGINAL

CHAT_PATH = "/v1/chat/completions"


class Server(ABC):
    """One API server of ``instance``. ``app`` is its entry point."""

    features = ()
    responds_at_once = False  # A stream's status does not wait for its first result.

    def __init__(self, world, instance):
        self._world = world
        self._instance = instance
        self._scheduler = instance.scheduler
        self.is_leaving = False
        self.adapter = (ProvingAdapter if instance.has_proof else Adapter)(self, instance)
        app = self._report_weights(self._route) if instance.control else self._route
        self.app = ResumeMiddleware(app, self.adapter) if instance.has_plugin else app

    @abstractmethod
    async def shut_down_as_released(self):
        """Return when an instance with an earlier release of kvferry exits after SIGTERM."""

    @abstractmethod
    def _get(self, path):
        """Return the status and the body of one of the engine's own routes."""

    @abstractmethod
    def _read_fields(self, connection):
        """Return a request's ID, its data-parallel rank and its prompt's tokens. Each is None if the request has none."""

    @abstractmethod
    async def _prefill(self, job):
        """Compute KV for a hand-off, and return the additional fields of the response."""

    @abstractmethod
    async def _receive_kv(self, job): ...

    @abstractmethod
    def _admit(self, job):
        """Do the engine's own last step before the scheduler gets a job. Raises EngineError."""

    def _report_weights(self, app):
        """Add the middleware that only a run with a trainer needs."""
        return WantedWeightsMiddleware(app, ORIGINAL)

    def _answer_probe(self, connection):
        """Return the additional fields of the response to a router's own prompt."""
        return {}

    async def _route(self, scope, receive, send):
        connection = scope["connection"]
        control = self._instance.control
        if connection.path == CHAT_PATH:
            await self._chat(connection, send)
        elif control and (route := control.find_route(connection.path)):
            training_checks.check_routers_call(self._world, self._instance, connection.path)
            # The engine finishes a call whose connection has closed.
            call = self._instance.process.start(_call_route(route, connection))
            await _respond(send, *await shield(call))
        elif connection.path == "/v1/completions":  # A router's canary or probe.
            await self._scheduler.wait_for_step()
            await _respond(send, 200, {"choices": [{"text": "", "finish_reason": "length"}], **self._answer_probe(connection)})
        elif connection.path == "/detokenize":
            await _respond(send, 200, {"prompt": "".join(map(model.detokenize, connection.body["tokens"]))})
        elif connection.path == "/v1/models":
            adapters = [{"id": "lora", "parent": "m"}] if self._instance.settings.adapter else []
            await _respond(send, 200, {"data": [{"id": "m"}, *adapters]})
        else:
            await _respond(send, *self._get(connection.path))

    async def _chat(self, connection, send):
        job = None
        try:
            job = self._resolve(connection)
            if connection.attempt is None:
                await _respond(send, 200, await self._run_prefill(job))
                return
            connection.attempt.job = job
            async with aclosing(self._generate(job)) as steps:
                await (self._stream if connection.body.get("stream") else self._collect)(job, steps, send)
        except EngineError as error:
            await _respond(send, error.status, _describe_error(error))
        finally:
            self._scheduler.jobs.pop(job, None)
            self.adapter.jobs.pop(CURRENT.get(), None)

    def _resolve(self, connection):
        body = connection.body
        settings = self._instance.settings
        if "messages" not in body:  # A query that has lost its header.
            raise EngineError(400, "messages: is required")
        text, *images = body["messages"][0]["content"]
        id_, rank, tokens = self._read_fields(connection)
        prompt = tuple(tokens or model.render(text["text"], settings.template))
        lacks_adapter = body["model"] == "lora" and not settings.adapter
        if lacks_adapter or len(prompt) >= settings.context:
            connection.history.is_invalid |= "kvferry_trail" not in body
            raise EngineError(404, "the model does not exist") if lacks_adapter else EngineError(400, "the prompt is too long")
        return Job(
            id=id_ or self._world.draw_name(),
            connection=connection,
            prompt=prompt,
            image=images[0]["image_url"]["url"] if images else None,
            adapter=settings.adapter if body["model"] == "lora" else "",
            temperature=body.get("temperature") or settings.temperature,
            max_tokens=min(body.get("max_tokens") or settings.max_new_tokens, settings.context - len(prompt)),
            rank=min(range(settings.num_ranks), key=self._scheduler.count_jobs) if rank is None else int(rank),
            outputs=[[] for _ in range(body.get("n", 1))],
        )

    def _submit(self, job):
        if stream := CURRENT.get():
            self.adapter.submit(stream, job)
        self._admit(job)
        if self._instance.control:
            self._instance.control.admit(job)
        self._scheduler.jobs[job] = None

    async def _run_prefill(self, job):
        self._submit(job)
        fields = {}
        try:
            fields = await self._prefill(job)
            reason = "length"
        except AbortedError:
            reason = "abort"
        choice = {"index": 0, "message": {"role": "assistant", "content": ""}, "finish_reason": reason}
        return {**self._identify(job), "choices": [choice], "usage": _count_usage(job), **fields}

    async def _generate(self, job):
        """Yield a job's earlier outputs once the engine has a result, and then record and yield the new ones."""
        stream = CURRENT.get()
        earlier = stream.earlier_outputs if stream else []
        is_recorded = stream and job.connection.body.get("stream")
        self._submit(job)
        task = self._world.loop.create_task(self._run(job))
        try:
            step = await _take_result(job)
            for each in earlier:
                yield Step(each.sample, each.tokens, each.finish_reason)
            is_first = not earlier
            while step:
                job.reported_weights = step.weights_name
                if is_recorded:
                    self.adapter.record(stream, job, step, is_first=is_first)
                yield step
                if is_recorded:
                    await stream.flush()
                is_first = False
                step = await _take_result(job)
        finally:
            task.cancel()

    async def _run(self, job):
        await self._scheduler.generate(job, self._receive_kv)

    async def _collect(self, job, steps, send):
        """Respond without streaming. A message lists its deltas, so that the oracle can treat it like a stream."""
        choices = [{"index": sample, "message": {"deltas": []}} for sample in range(len(job.outputs))]
        async for step in steps:
            choices[step.sample]["message"]["deltas"] += self._parse(job, step)
            choices[step.sample]["finish_reason"] = step.finish_reason
        await _respond(send, 200, {**self._identify(job), "choices": choices, "usage": _count_usage(job)})

    async def _stream(self, job, steps, send):
        async def send_event(data):
            await send({"type": "http.response.body", "body": b"data: %b\n\n" % data, "more_body": True})

        identity = self._identify(job)
        wants_ids = job.connection.body.get("return_token_ids") or "x-kvferry-token-ids" in job.connection.headers
        step = None if self.responds_at_once else await anext(steps)
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-type", b"text/event-stream")]})
        try:
            step = step or await anext(steps)
            for sample in range(len(job.outputs)):
                choice = {"index": sample, "delta": {"role": "assistant", "content": ""}, "logprobs": None, "finish_reason": None}
                ids = {"prompt_token_ids": job.prompt} if wants_ids else {}
                await send_event(encode({**identity, "choices": [choice], **ids}))
            while step:
                [delta] = self._parse(job, step) or [{}]
                choice = {"index": step.sample, "delta": delta, "logprobs": None, "finish_reason": step.finish_reason}
                if wants_ids:
                    choice["token_ids"] = step.tokens
                if delta or step.finish_reason or wants_ids:
                    await send_event(encode({**identity, "choices": [choice]}))
                step = await anext(steps, None)
            await send_event(encode({**identity, "choices": [], "usage": _count_usage(job)}))
        except EngineError as error:
            if stream := CURRENT.get():
                stream.fail(error.status, str(error))
            await send_event(encode(_describe_error(error)))
        await send_event(b"[DONE]")
        await send({"type": "http.response.body", "body": b""})

    def _parse(self, job, step):
        includes_reasoning = job.connection.body.get("include_reasoning", True)
        return [model.parse(token, self._instance.settings.has_parser, includes_reasoning) for token in step.tokens]

    def _identify(self, job):
        return {"id": job.id, "object": "chat.completion.chunk", "created": int(self._world.now()), "model": "m"}


async def _call_route(route, connection):
    try:
        return 200, await route(connection) or {}
    except EngineError as error:
        return error.status, _describe_error(error)


async def _take_result(job):
    result = await job.results.get()
    if isinstance(result, EngineError):
        raise result
    return result


def _count_usage(job):
    return {"prompt_tokens": len(job.prompt), "completion_tokens": sum(map(len, job.outputs))}


def _describe_error(error):
    return {"error": {"message": str(error), "code": error.status}}


async def _respond(send, status, body):
    await send({"type": "http.response.start", "status": status, "headers": [(b"content-type", b"application/json")]})
    await send({"type": "http.response.body", "body": body if isinstance(body, bytes) else encode(body)})
