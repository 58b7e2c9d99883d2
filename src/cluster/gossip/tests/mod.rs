mod network;
mod roster;
mod swim;
