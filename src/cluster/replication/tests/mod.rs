//! Tests of the tracker and the sequencer, without I/O.

mod arbitrary_input;
mod assertions;
mod replica_messages;
mod sequencer;
mod watermark;
mod world;
