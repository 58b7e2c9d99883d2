module distributed-rate-limiter/ratelimit

go 1.27.0
