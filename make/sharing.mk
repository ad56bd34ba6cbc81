.PHONY: bench-sharing

bench-sharing: setup ## time one tenant's chats while another tenant or model floods a real router over modelled GPUs
	$(BIN)/python -m tests.router.admission.bench $(ARGS)
