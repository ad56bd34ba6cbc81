# `kvferry bench turns` on the CPU. With more new tokens, attention would hide the host's work.
TURNS_MODEL := build/turns
TURNS_FLAGS := --model $(TURNS_MODEL) --new-tokens 128 --pool-bytes 128MiB

ifneq ($(filter sglang SGLang SGLANG,$(ENGINE)),)
TURNS_ENGINE := $(SGLANG_VENV)/.linked
TURNS_COMMAND := $(SGLANG_RUN) $(BIN)/python -m tests.sglang bench turns --engine sglang
PACKAGES.bench-turns := $(PACKAGES.setup-sglang)
else
TURNS_ENGINE := $(VLLM_VENV)/bin/kvferry
TURNS_COMMAND := $(VLLM_VENV)/bin/python -m tests.kvferry.bench.forked_turns --vllm-args=--enforce-eager
PACKAGES.bench-turns := $(PACKAGES.setup-vllm)
endif

.PHONY: bench-turns

bench-turns: setup $(TURNS_ENGINE) $(TURNS_MODEL)/config.json ## time an agent's turns on real vLLM, or with ENGINE=sglang; ARGS goes to `kvferry bench turns`
	$(TURNS_COMMAND) $(TURNS_FLAGS) $(ARGS)

$(TURNS_MODEL)/config.json: tests/kvferry/bench/turns_model.py | $(READY)
	$(BIN)/python -m tests.kvferry.bench.turns_model $(@D)
