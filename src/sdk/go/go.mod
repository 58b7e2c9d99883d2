module distributed-rate-limiter/ratelimit

go 1.23

// Only for working on this module: its tests need a newer Go than its users do.
toolchain go1.26.0
