apiVersion: v2
name: ratelimit
description: A distributed rate limiter with replicated, durable counts
type: application
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.25.0-0"
keywords: [rate-limiting, quota, envoy]
