//! A test node that serves QUIC on loopback, counts in memory and generates its own certificates.

use std::time::Duration;

use ratelimit_client::{Client, ClientBuilder};
use ratelimit_core::api::CertError;
use ratelimit_core::policy::{Policy, PolicySet};
use ratelimit_core::types::Role;
use ratelimit_transport::certs::CertificateAuthority;
use ratelimit_transport::tls::Credentials;

use crate::node::{Node, NodeOptions, StartError};

/// A running test server. It stops when dropped.
///
/// ```
/// # mod distributed_rate_limiter {
/// #     pub use ratelimit_core::policy::{Limit, Policy};
/// #     pub use ratelimit_server::testing;
/// # }
/// use distributed_rate_limiter::{Limit, Policy};
/// use distributed_rate_limiter::testing::Server;
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let server = Server::start([("api", Policy::new("2/min".parse::<Limit>()?))])?;
/// let client = server.client().connect().await?;
/// assert!(client.check("api", "user-42").await?.allowed);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Server {
    node: Node,
    authority: CertificateAuthority,
    client: Credentials,
}

/// Why a test server could not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ServerError {
    /// Certificate generation failed.
    #[error("cannot generate certificates for a test server")]
    Certificates(#[from] CertError),
    /// The node failed to start.
    #[error("cannot start a test server")]
    Start(#[from] StartError),
}

impl Server {
    /// Starts a server with the given named policies on a free port.
    ///
    /// # Errors
    /// If certificates cannot be generated or the node fails to start.
    pub fn start<N: Into<String>>(
        policies: impl IntoIterator<Item = (N, Policy)>,
    ) -> Result<Self, ServerError> {
        let policies = policies
            .into_iter()
            .map(|(name, policy)| (name.into(), policy))
            .collect();
        let set = PolicySet {
            policies,
            ..PolicySet::default()
        };
        Self::start_with(&set, |_| {})
    }

    /// Like [`Server::start`], but takes a complete policy set and lets `configure` adjust the
    /// node's options.
    ///
    /// # Errors
    /// As [`Server::start`].
    pub fn start_with(
        policies: &PolicySet,
        configure: impl FnOnce(&mut NodeOptions),
    ) -> Result<Self, ServerError> {
        let authority = CertificateAuthority::create("test")?;
        let issue =
            |role: Role| authority.credentials(&authority.issue(role, role.as_str(), &[])?);
        let mut options = NodeOptions::new(issue(Role::Node)?);
        options.workers = 1;
        options.follow_policies = true;
        options.is_throwaway = true;
        configure(&mut options);
        let node = Node::start(&options, policies)?;
        let client = issue(Role::Client)?;
        Ok(Self {
            node,
            authority,
            client,
        })
    }

    /// A client builder that is preconfigured with this server's address and a client certificate.
    pub fn client(&self) -> ClientBuilder {
        Client::builder()
            .endpoints([self.node.address().to_string()])
            .tls(self.client.clone())
    }

    /// Issues credentials that this server accepts for `role`.
    ///
    /// # Errors
    /// If the certificate cannot be generated.
    pub fn credentials(&self, role: Role) -> Result<Credentials, CertError> {
        let certificate = self.authority.issue(role, role.as_str(), &[])?;
        self.authority.credentials(&certificate)
    }

    /// The underlying node.
    pub const fn node(&self) -> &Node {
        &self.node
    }

    /// Stops the server gracefully, finishing requests in flight.
    ///
    /// # Errors
    /// As [`Node::stop`].
    pub fn stop(self) -> Result<(), ratelimit_core::protocol::error::WireError> {
        self.node.stop(Duration::from_secs(5))
    }
}
