# Real coding agents, which are installed from npm.
AGENTS := build/agents

PACKAGES.test-agents := $(PACKAGES.test) $(PACKAGES.setup-vllm) ripgrep util-linux

.PHONY: test-agents

test-agents: setup-vllm $(AGENTS)/.ready ## run Codex and opencode against real vLLM, in a private network namespace
	KVFERRY_VLLM_PYTHON='$(abspath $(VLLM_VENV))/bin/python' KVFERRY_TEST_AGENTS='$(abspath $(AGENTS))/node_modules' \
		tests/sglang/run $(PYTEST) -p no:randomly tests/vllm/agents $(ARGS)

$(AGENTS)/.ready: tests/vllm/agents/package.json | node
	mkdir -p $(@D)
	cp $< $(@D)
	cd $(@D) && npm install --ignore-scripts --no-audit --no-fund --no-update-notifier
	@touch $@
