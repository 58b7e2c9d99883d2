//! One connection: handshake, role, hello, then its streams until it ends, the node stops, or another
//! host needs its place.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use quinn::{Connection, ConnectionError, Incoming, TransportErrorCode};
use tokio::task::{JoinError, JoinSet};
use tokio::time::timeout;

use super::hello::HelloStream;
use super::pieces::End;
use super::places::Place;
use super::quic::{Presence, Server, ShutdownSignal};
use super::service::{Backend, Hop};
use super::stream::Stream;
use super::{admin, hello, peer_door};
use crate::cluster::peer::RejectReason;
use crate::protocol::frame::FrameBuffer;
use crate::transport::tls::{Alpn, RemoteIdentity};
use crate::transport::{ALERT_CERT_EXPIRED, CloseCode, Role, tls_alert};

/// Serves a newcomer to the end of its connection.
pub(super) async fn serve<S: Backend>(
    server: Arc<Server<S>>,
    incoming: Incoming,
    handshake: Place,
) {
    let address = incoming.remote_address();
    let Some(connection) = shake_hands(&server, incoming, handshake).await else {
        return;
    };
    let code = if let Some(alpn) = admitted(&connection) {
        serve_admitted(&server, &connection, alpn).await
    } else {
        server.stranger(address, RejectReason::Role);
        Some(CloseCode::RoleRefused)
    };
    match code {
        Some(code @ CloseCode::SlowReader) => {
            tracing::warn!(%address, "connection closed: {code}");
        }
        Some(code) => tracing::debug!(%address, "connection closed: {code}"),
        None => tracing::debug!(%address, "connection ended by its peer"),
    }
    if let Some(code) = code {
        connection.close(code.number(), code.as_str().as_bytes());
    }
}

/// The newcomer's connection, once it is known who it is; `None` if that is not to be found out.
async fn shake_hands<S: Backend>(
    server: &Server<S>,
    incoming: Incoming,
    mut handshake: Place,
) -> Option<Connection> {
    let address = incoming.remote_address();
    let limit = server.admission().bounds.handshake_timeout;
    let shaken = timeout(limit, async { incoming.accept()?.await });
    let shaken = tokio::select! {
        // Nothing is spent on who has to go before its turn has come.
        biased;
        () = server.shutdown_signal().triggered() => return None,
        () = handshake.gives_way() => {
            tracing::debug!(%address, "handshake given up: too many from there");
            server.service().record_overload();
            return None;
        }
        shaken = shaken => shaken,
    };
    match shaken {
        Ok(Ok(connection)) => Some(connection),
        Ok(Err(error)) => {
            tracing::debug!(%address, %error, "handshake failed");
            if let Some(why) = refused(&error) {
                server.stranger(address, why);
            }
            None
        }
        Err(_elapsed) => {
            tracing::debug!(%address, "handshake took too long");
            None
        }
    }
}

/// Which side has refused the other in a handshake that failed so; none if the other one has just thought
/// better of it, or is gone.
fn refused(error: &ConnectionError) -> Option<RejectReason> {
    if tls_alert(error) == Some(ALERT_CERT_EXPIRED) {
        return Some(RejectReason::Expired);
    }
    match error {
        ConnectionError::ConnectionClosed(close) => {
            let gives_up = close.error_code == TransportErrorCode::APPLICATION_ERROR;
            (!gives_up).then_some(RejectReason::NodeNotTrusted)
        }
        ConnectionError::ApplicationClosed(_)
        | ConnectionError::Reset
        | ConnectionError::TimedOut
        | ConnectionError::LocallyClosed => None,
        ConnectionError::VersionMismatch
        | ConnectionError::TransportError(_)
        | ConnectionError::CidsExhausted => Some(RejectReason::Handshake),
    }
}

/// The protocol, if the other end's certificate has a role that may speak it.
fn admitted(connection: &Connection) -> Option<Alpn> {
    let alpn = Alpn::of(connection)?;
    let remote = RemoteIdentity::of(connection);
    if alpn.allows(remote) {
        return Some(alpn);
    }
    tracing::debug!(address = %connection.remote_address(), role = ?remote, needed = %alpn.required_role(), "role refused");
    None
}

/// Serves who may speak `alpn`, if there is room; the code to close the connection with, unless it is
/// gone already.
async fn serve_admitted<S: Backend>(
    server: &Arc<Server<S>>,
    connection: &Connection,
    alpn: Alpn,
) -> Option<CloseCode> {
    if alpn == Alpn::Client {
        return serve_in_place(server, connection).await;
    }
    let admitted = server.admission().connect_cluster();
    let Some(_presence) = Presence::admit(server, admitted) else {
        return Some(CloseCode::Full);
    };
    match alpn {
        Alpn::Peer => peer_door::serve(server, connection).await,
        Alpn::Client | Alpn::Admin => {
            serve_client(server, connection, alpn, &server.shutdown_signal()).await
        }
    }
}

/// Serves a client, if there is a place for it, until the node stops or another host needs the place, and
/// then answers what was read; the code to close the connection with, unless it is gone already.
async fn serve_in_place<S: Backend>(
    server: &Arc<Server<S>>,
    connection: &Connection,
) -> Option<CloseCode> {
    let from = connection.remote_address().ip();
    let admitted = server.admission().connect_client(from);
    let Some(mut presence) = Presence::admit(server, admitted) else {
        return Some(CloseCode::Full);
    };
    let (stop, stopping) = ShutdownSignal::channel();
    let mut served = pin!(serve_client(server, connection, Alpn::Client, &stopping));
    let full = tokio::select! {
        ended = served.as_mut() => return ended,
        () = server.shutdown_signal().triggered() => None,
        () = presence.gives_way() => Some(CloseCode::Full),
    };
    stop.send_replace(Some(Duration::ZERO));
    let ended = served.await;
    full.or(ended)
}

/// Serves a client or an admin; the code to close the connection with, unless it is gone already.
async fn serve_client<S: Backend>(
    server: &Arc<Server<S>>,
    connection: &Connection,
    alpn: Alpn,
    stopping: &ShutdownSignal,
) -> Option<CloseCode> {
    let (greeted, _version) = tokio::select! {
        greeted = hello::exchange(server, connection) => match greeted {
            Ok(greeted) => greeted,
            Err(code) => return Some(code),
        },
        () = stopping.triggered() => return Some(CloseCode::ShuttingDown),
    };
    match alpn {
        Alpn::Client | Alpn::Peer => {
            // A node asks as clients do when it cannot ask the owner itself.
            let is_node =
                RemoteIdentity::of(connection) == RemoteIdentity::Authenticated(Role::Node);
            let via = if is_node { Hop::Relayed } else { Hop::Client };
            let kind = Kind::Requests(via);
            accept_streams(server, connection, kind, stopping, Some(greeted)).await
        }
        Alpn::Admin => {
            drop(greeted);
            accept_streams(server, connection, Kind::Admin, stopping, None).await
        }
    }
}

/// Serves the streams of a node that passes requests on, and whose hello was answered on `first`;
/// the code to close the connection with, unless it is gone already.
pub(crate) async fn serve_forwarded<S: Backend>(
    server: &Arc<Server<S>>,
    connection: &Connection,
    first: HelloStream,
) -> Option<CloseCode> {
    let kind = Kind::Requests(Hop::Forwarded);
    accept_streams(
        server,
        connection,
        kind,
        &server.shutdown_signal(),
        Some(first),
    )
    .await
}

/// What the streams of a connection carry.
#[derive(Debug, Clone, Copy)]
enum Kind {
    Requests(Hop),
    Admin,
}

/// Serves all streams; the code to close the connection with, unless it is gone already.
async fn accept_streams<S: Backend>(
    server: &Arc<Server<S>>,
    connection: &Connection,
    kind: Kind,
    stopping: &ShutdownSignal,
    first: Option<HelloStream>,
) -> Option<CloseCode> {
    let mut stop = pin!(stopping.triggered());
    let mut streams = JoinSet::new();
    let start = |(send, receive, buffer), streams: &mut JoinSet<End>| match kind {
        Kind::Requests(via) => {
            let stream = Stream::new(
                Arc::clone(server),
                via,
                (connection.clone(), send, receive),
                buffer,
            );
            streams.spawn(stream.serve(stopping.clone()));
        }
        Kind::Admin => {
            streams.spawn(admin::serve(Arc::clone(server), send, receive));
        }
    };
    if let Some(first) = first {
        start(first, &mut streams);
    }
    loop {
        tokio::select! {
            biased;
            () = stop.as_mut() => break,
            Some(ended) = streams.join_next(), if !streams.is_empty() => {
                if let Some(code) = close_for(&ended) {
                    return Some(code);
                }
            }
            accepted = connection.accept_bi() => {
                let Ok((send, receive)) = accepted else {
                    return None;
                };
                start((send, receive, FrameBuffer::default()), &mut streams);
            }
        }
    }
    // Each stream answers what it has read and ends; the node's drain time bounds this.
    while let Some(ended) = streams.join_next().await {
        if let Some(code) = close_for(&ended) {
            return Some(code);
        }
    }
    Some(CloseCode::ShuttingDown)
}

/// The code to close the connection with because of how a stream ended.
fn close_for(ended: &Result<End, JoinError>) -> Option<CloseCode> {
    match ended {
        Ok(End::Close(code)) => Some(*code),
        Ok(End::Reset(code)) => {
            tracing::debug!(%code, "stream reset");
            None
        }
        Ok(End::Finished | End::Lost) => None,
        Err(error) => {
            tracing::error!(%error, "a stream's task failed; please report this");
            Some(CloseCode::Interrupted)
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use quinn::ConnectionClose;

    use super::*;

    #[test]
    fn who_does_not_trust_this_node_is_told_from_whom_it_does_not_trust() {
        let bad_certificate = TransportErrorCode::crypto(42);
        let expired = TransportErrorCode::crypto(45);
        let closed = |error_code| {
            ConnectionError::ConnectionClosed(ConnectionClose {
                error_code,
                frame_type: None,
                reason: Bytes::new(),
            })
        };
        let found_here = ConnectionError::TransportError(bad_certificate.into());
        for (error, expected) in [
            (found_here, Some(RejectReason::Handshake)),
            (closed(bad_certificate), Some(RejectReason::NodeNotTrusted)),
            (
                ConnectionError::TransportError(expired.into()),
                Some(RejectReason::Expired),
            ),
            (closed(expired), Some(RejectReason::Expired)),
            (closed(TransportErrorCode::APPLICATION_ERROR), None),
            (ConnectionError::TimedOut, None),
        ] {
            assert_eq!(refused(&error), expected, "{error}");
        }
    }
}
