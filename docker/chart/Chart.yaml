apiVersion: v2
name: kvferry
description: Disaggregated LLM serving with routers, vLLM or SGLang instances, and a KV transfer sidecar in each engine pod
type: application
version: 0.8.0-dev.0
appVersion: 0.8.0.dev0
kubeVersion: ">=1.29.0-0" # native sidecar containers
