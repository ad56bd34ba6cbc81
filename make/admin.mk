GRPCURL_TOOL := grpcurl=1.9.3

.PHONY: install-grpcurl

# The slow suite runs the examples in docs/reference/api.md.
test-slow test-ci: install-grpcurl

install-grpcurl: setup
	scripts/install-tool $(GRPCURL_TOOL) || echo 'grpcurl is unavailable, so its test will be skipped.' >&2
