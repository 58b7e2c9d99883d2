module distributed-rate-limiter/ratelimit

go 1.25
