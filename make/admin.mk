GRPCURL_TOOL := grpcurl=1.9.3
GO_PACKAGES := golang-go golang-google-grpc-dev golang-github-golang-protobuf-1-5-dev protobuf-compiler protoc-gen-go protoc-gen-go-grpc

.PHONY: install-grpcurl install-go

# The slow suite runs the examples in docs/reference/api.md.
test-slow test-ci: install-grpcurl

install-grpcurl: setup
	scripts/install-tool $(GRPCURL_TOOL) || echo 'grpcurl is unavailable, so its test will be skipped.' >&2

# It also compiles the example in docs/reference/api.md#go, which CI leaves out.
test-slow: install-go

install-go: setup
ifeq ($(SYSTEM_PACKAGES),install)
	scripts/install-system-packages $(GO_PACKAGES) || echo 'Go is unavailable, so its test will be skipped.' >&2
endif
