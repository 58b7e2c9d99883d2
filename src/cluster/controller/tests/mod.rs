//! Real nodes: one with a peer that is let in and does not keep to the protocol, or that turns it away,
//! or listens to it, and some whose policies change.

mod bed;
mod digests;
mod hostile;
mod news;
mod policies;
mod removed;
mod shut_out;
mod steps;
mod stopping;
