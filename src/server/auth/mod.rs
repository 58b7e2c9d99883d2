//! Who a caller is, and what it may do, over every protocol.
//!
//! 1. A frontend turns its credential into a [`Caller`]. QUIC has a certificate
//!    ([`Caller::of_connection`]). HTTP, gRPC and Redis have a token ([`Authenticator`]).
//! 2. Before anything is counted, it names the [`Permission`] that the request needs.
//! 3. [`Caller::authorize`] decides. Only a client's pause has one more condition: the dispatcher
//!    caps or refuses it according to the policy's `max_pause`.
//!
//! [`secret`] compares tokens in constant time.

mod caller;
mod error;
mod permission;
pub(crate) mod secret;
mod tokens;

pub(crate) use self::caller::Caller;
pub(crate) use self::error::{AccessError, log_refusal, refusals};
pub(crate) use self::permission::Permission;
pub(crate) use self::tokens::{AccessToken, Authenticator};
