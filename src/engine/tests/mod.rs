mod decide;
mod eviction;
mod follow;
mod limiter;
mod overrides;
mod reservations;
mod slots;
mod stored_overrides;
