//! Who a caller is, and what it may do, over every protocol.
//!
//! 1. A frontend turns its credential into a [`Caller`]. QUIC has a certificate
//!    ([`Caller::of_connection`]). HTTP, gRPC and Redis have a token ([`Authenticator`]).
//! 2. Before anything is counted, it names the [`Permission`] that the request needs.
//! 3. [`Caller::authorize`] decides. Nothing else refuses a caller for its role or its policies.

mod caller;
mod error;
mod permission;
mod tokens;

pub(crate) use self::caller::Caller;
pub(crate) use self::error::AccessError;
pub(crate) use self::permission::Permission;
pub(crate) use self::tokens::{AccessToken, Authenticator};
