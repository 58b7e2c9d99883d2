//! Tests of the tracker and the sequencer, without I/O.

mod replica_messages;
mod sequencer;
mod watermark;
mod world;
