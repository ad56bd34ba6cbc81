.PHONY: bench-gpu

bench-gpu: setup-vllm ## measure the connector's time on vLLM's engine thread, on an emulated GPU
	KVFERRY_VLLM_PYTHON='$(abspath $(VLLM_VENV))/bin/python' $(BIN)/python -m tests.vllm.bench_device $(ARGS)
