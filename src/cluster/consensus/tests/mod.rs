//! The promises of the room.

mod accepted;
mod answers;
mod arbitrary;
mod at_rest;
mod copies;
mod disk;
mod forged;
mod gossip;
mod judge;
mod moves;
mod outside;
mod register;
mod replica_schedules;
mod replicas;
mod replicated;
mod sayings;
mod schedules;
mod slow_path;
mod steps;
mod together;
mod vouched;
mod waiting;
mod world;
