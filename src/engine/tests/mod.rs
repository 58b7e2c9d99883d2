mod decide;
mod eviction;
mod follow;
mod limiter;
mod slots;
