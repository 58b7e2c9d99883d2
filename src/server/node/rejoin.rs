//! Rebuilds a node whose data directory is damaged or stale: sets the directory aside, and starts
//! again as a new member. From there on it is like a node whose disk was wiped.

use std::error::Error as _;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::join;
use ratelimit_cluster::StartError;
use ratelimit_cluster::controller::{NO_QUORUM_HINT, cluster_can_spare_data};
use ratelimit_core::telemetry::error_chain;
use ratelimit_engine::storage::open::OpenError;
use ratelimit_engine::storage::store::StoreError;
use ratelimit_presentation::overview::damaged_status;
use ratelimit_transport::endpoint::{bind, bind_tcp};
use ratelimit_transport::tls::revocations_of;
use tokio::net::TcpListener;
use tokio::time::{sleep, timeout};

use super::certificates::load_https;
use super::options::{NodeOptions, StartPhase};
use crate::{Standby, serve_not_ready, serve_uninitialized};

/// A cluster that can do without the node's data says so within this time.
const ANSWER_TIME: Duration = Duration::from_secs(2);

/// How long closed QUIC connections may keep their socket open, and how often to look.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Runs `launch`. If that finds the data directory unusable, and a member of the cluster confirms
/// that it can do without the data, calls `set_aside` and runs `launch` again.
///
/// # Errors
/// Fails if the last `launch` does, or if the data directory cannot be set aside.
pub async fn launch_or_rejoin<N>(
    options: &NodeOptions,
    launch: impl AsyncFn() -> Result<N, StartError>,
    set_aside: impl FnOnce() -> Result<PathBuf, OpenError>,
) -> Result<N, StartError> {
    let error = match Box::pin(launch()).await {
        Ok(node) => return Ok(node),
        Err(error) => error,
    };
    let Some(cause) = damage(&error) else {
        return Err(error);
    };

    // The hello to a seed must state a nonzero port, but the configured one may be 0 and no socket
    // is bound. Any port will do, because the seed does not dial this address.
    let mut address = options.listen;
    address.set_port(address.port().max(1));
    let cluster = options.cluster_options(address);
    if !cluster.has_other_seeds() {
        return Err(error);
    }

    tracing::warn!(
        cause,
        "the data directory cannot be used; asking the cluster whether other nodes have its data"
    );
    let mut answer = Box::pin(cluster_can_spare_data(&cluster));
    let may_set_aside = match timeout(ANSWER_TIME, &mut answer).await {
        Ok(answer) => answer?,
        Err(_elapsed) => Box::pin(report_damage_until(options, cause, answer)).await??,
    };
    if !may_set_aside {
        tracing::error!("some slots have only one replica, so the data directory stays in place");
        return Err(error);
    }

    let path = set_aside().map_err(|error| StartError::DataDirectory(Box::new(error)))?;
    tracing::warn!(
        path = %path.display(),
        "set the data directory aside, and joining as a new member; delete the old data once \
         `ratelimitctl status` exits with 0"
    );
    Box::pin(launch()).await
}

/// Says why the node waits, in its log, its status and its probes, until `event` happens. Without
/// that, the node would look like one that is down, and the advice would be to start it.
async fn report_damage_until<T>(
    options: &NodeOptions,
    cause: String,
    event: impl Future<Output = T>,
) -> Result<T, StartError> {
    let explanation = format!(
        "damaged, waiting: {cause}. The data directory stays in place, and this node rebuilds \
         itself once every slot has a quorum without it. {NO_QUORUM_HINT}"
    );
    tracing::error!("{explanation}");
    let status = damaged_status(cause, explanation.clone());

    let socket = bind(options.listen, 1)
        .map_err(StartError::Listen)?
        .remove(0);
    let endpoint = options.endpoint_config()?.endpoint(socket);
    let endpoint = endpoint.map_err(StartError::Listen)?;

    // The main listener stays closed if it can, so that proxies get their connections refused.
    let http = &options.http;
    let revocations = revocations_of(&options.credentials);
    let (probe_address, tls) = match http.probe_listen {
        Some(address) => (Some(address), None),
        None => (http.listen, load_https(http, &options.resp, revocations)?),
    };
    let listener = probe_address.map(listen).transpose()?;
    let probes = pin!(serve_not_ready(listener, tls.as_ref(), &explanation));
    options
        .start_phase
        .send_replace(StartPhase::WaitingToRebuild);

    let (stop_serving, stopped) = tokio::sync::oneshot::channel::<()>();
    let wait_for_event = async {
        // Dropping it stops the QUIC server.
        let _stop_serving = stop_serving;
        tokio::select! {
            output = event => output,
            never = probes => match never {},
        }
    };
    let serving = serve_uninitialized(endpoint, revocations, Standby::Damaged(&status), stopped);
    let (output, ()) = join(wait_for_event, serving).await;
    wait_for_release(options.listen).await;
    Ok(output)
}

fn listen(address: SocketAddr) -> Result<TcpListener, StartError> {
    let socket = bind_tcp(address, 1).map_err(StartError::Listen)?.remove(0);
    let address = socket
        .local_addr()
        .map_err(|error| StartError::Http(error.into()))?;
    tracing::info!(%address, "serving probes only");
    TcpListener::from_std(socket).map_err(|error| StartError::Http(error.into()))
}

/// Waits until `address` can be bound again. quinn closes a socket in a background task, and does
/// not say when. After a timeout, the next attempt to bind reports the error.
async fn wait_for_release(address: SocketAddr) {
    let released = async {
        while bind(address, 1).is_err() {
            sleep(RELEASE_POLL_INTERVAL).await;
        }
    };
    timeout(RELEASE_TIMEOUT, released).await.ok();
}

/// What is wrong with the contents of the data directory, if they are at fault. An unknown
/// format, a full disk and a permission error do not count.
///
/// Unlike the error's message, this gives no advice, because the node may rebuild itself.
fn damage(error: &StartError) -> Option<String> {
    match error {
        StartError::Stale { reason } => Some(reason.clone()),
        StartError::DataDirectory(source) => source.downcast_ref().and_then(damage_at_open),
        StartError::Storage(source) => source.downcast_ref().and_then(damage_in_store),
        _ => None,
    }
}

fn damage_at_open(error: &OpenError) -> Option<String> {
    error.is_damage().then(|| match error {
        OpenError::FileMissing { name, .. } => format!("the file `{name}` is missing"),
        OpenError::MetaUnreadable { name, .. } => format!("meta value `{name}` is unreadable"),
        _ => error.source().map_or_default(error_chain),
    })
}

fn damage_in_store(error: &StoreError) -> Option<String> {
    match error {
        StoreError::MetaUnreadable { name } => Some(format!("meta value `{name}` is unreadable")),
        StoreError::Unreadable { source } => Some(error_chain(&**source)),
        _ => None,
    }
}
