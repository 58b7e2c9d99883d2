//! Command line of the deterministic cluster simulator.

fn main() {}
