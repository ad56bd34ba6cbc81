"""kvferry's backends for SGLang: ``pd`` for prefill/decode hand-offs, which ``plugin`` registers, and ``hicache`` for storage."""
