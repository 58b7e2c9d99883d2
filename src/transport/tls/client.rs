//! The client's TLS configuration. It trusts only nodes with a certificate from the cluster's CA.

use std::sync::Arc;

use ratelimit_core::api::CertError;
use ratelimit_core::types::Role;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::version::TLS13;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, OtherError, SignatureScheme,
};

use super::credentials::{Credentials, revocations_of};
use super::crypto::provider;
use super::revocation::Revocations;
use crate::error::tls_error;
use crate::subject::role_of;

/// Builds the TLS configuration for connecting with the protocol `alpn`.
pub(crate) fn client_tls(
    credentials: &Credentials,
    alpn: &[u8],
) -> Result<ClientConfig, CertError> {
    let webpki = WebPkiServerVerifier::builder_with_provider(credentials.roots(), provider())
        .build()
        .map_err(tls_error)?;
    let revocations = revocations_of(credentials).clone();
    let builder = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(tls_error)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(NodeVerifier {
            webpki,
            revocations,
        }));
    let mut config = match credentials.identity() {
        Some(identity) => builder.with_client_cert_resolver(identity),
        None => builder.with_no_client_auth(),
    };

    config.alpn_protocols = vec![alpn.to_vec()];
    // An eavesdropper can replay 0-RTT data. Session resumption is off too, so that every
    // connection verifies the certificates.
    config.enable_early_data = false;
    config.resumption = Resumption::disabled();
    Ok(config)
}

/// Performs the standard verification, and also requires a node certificate that is not revoked.
#[derive(Debug)]
struct NodeVerifier {
    webpki: Arc<WebPkiServerVerifier>,
    revocations: Revocations,
}

#[derive(Debug, thiserror::Error)]
#[error("the server's certificate does not have the role `node`")]
struct NotANode;

impl ServerCertVerifier for NodeVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verified = self.webpki.verify_server_cert(
            end_entity,
            intermediates,
            server_name,
            ocsp_response,
            now,
        )?;
        let chain = [std::slice::from_ref(end_entity), intermediates].concat();
        if self.revocations.contains(&chain) {
            Err(CertificateError::Revoked.into())
        } else if role_of(end_entity) == Some(Role::Node) {
            Ok(verified)
        } else {
            Err(CertificateError::Other(OtherError(Arc::new(NotANode))).into())
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.webpki.verify_tls12_signature(message, cert, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.webpki.verify_tls13_signature(message, cert, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.webpki.supported_verify_schemes()
    }
}
