"""The Redis keys of the streams that routers share."""

FLIGHTS_KEY = "{kvferry}:routers:flights"
PROMPTS_KEY = "{kvferry}:routers:prompts"
