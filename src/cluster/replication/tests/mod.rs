//! Tests of the tracker and the follower, without I/O.

mod follower;
mod replica_messages;
mod watermark;
mod world;
