"""The reference engine: a small torch inference engine whose paged KV cache lives in the shared memory of its daemon."""
