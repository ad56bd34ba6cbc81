"""The official SDKs as clients of a test router."""

import contextlib

import anthropic
import openai

from tests.fakes import https


@contextlib.asynccontextmanager
async def open_sdks(url):
    """Yield an OpenAI client and an Anthropic client that do not retry."""
    url = str(url).rstrip("/")
    options = {"api_key": "none", "max_retries": 0}
    verify = https.create_client_context() or False  # Plain HTTP needs no CA bundle, which is slow to load.
    async with (
        openai.AsyncOpenAI(base_url=f"{url}/v1", http_client=openai.DefaultAsyncHttpxClient(verify=verify), **options) as gpt,
        anthropic.AsyncAnthropic(base_url=url, http_client=anthropic.DefaultAsyncHttpxClient(verify=verify), **options) as claude,
    ):
        yield gpt, claude
