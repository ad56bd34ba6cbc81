# Set here, because some shells export a variable of this name.
GROUP :=

.PHONY: test-all

test-all: ## run every suite that this machine can run, for hours; GROUP=core, faults, vllm, sglang, stacks or deploy runs a part
	scripts/test-all $(GROUP)
