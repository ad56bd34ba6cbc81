"""The router: serves the OpenAI API and splits each request between a prefill and a decode instance."""
