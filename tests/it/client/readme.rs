//! The examples in the README of `ratelimit-client` work as they are pasted.

use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::{env, thread};

use axum::Router;
use axum::extract::ConnectInfo;
use axum::routing::get;
use ratelimit_client::{AddressKey, ClientBuilder, RateLimitLayer};

use crate::support::{DevCluster, eventually, free_address, http};

const README: &str = include_str!("../../../src/client/README.md");

#[tokio::main]
async fn example(listen: SocketAddr) -> Result<(), Box<dyn std::error::Error>> {
    // This reads RATELIMIT_ENDPOINTS and RATELIMIT_CERTS.
    let client = ClientBuilder::from_env()?.connect().await?;

    // The policy `demo` allows each address 10 requests per hour. Behind a load balancer, add
    // `.trusted_proxies(..)` to the key, or all callers will share one limit.
    let address = AddressKey::new(|request| {
        let peer: &ConnectInfo<SocketAddr> = request.extensions.get()?;
        Some(peer.ip())
    });
    let limit = RateLimitLayer::new(client, "demo", address);
    let app = Router::new().route("/", get(async || "hello")).layer(limit);

    let listener = tokio::net::TcpListener::bind(listen).await?;
    let service = app.into_make_service_with_connect_info::<SocketAddr>();
    axum::serve(listener, service).await?;
    Ok(())
}

/// Returns the README's first block of code in `language`.
fn block(language: &str) -> &'static str {
    let (_, rest) = README.split_once(&format!("```{language}\n")).unwrap();
    rest.split_once("```").unwrap().0
}

#[test]
fn the_examples_are_those_that_run() {
    let (_, service) = block("rust,no_run").split_once("async fn main()").unwrap();
    let service = service.replace("\"127.0.0.1:8000\"", "listen");
    assert!(include_str!("readme.rs").contains(&service));

    // That page is a doctest. The client's own doctests cannot have the embedded limiter.
    let guide = include_str!("../../../src/docs/guides/testing.md");
    assert!(guide.contains(block("rust,ignore")));
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn the_service_runs_after_the_export_lines_of_a_dev_cluster() {
    const IS_CHILD: &str = "RATELIMIT_TEST_README_CHILD";

    if env::var_os(IS_CHILD).is_none() {
        let policies = concat!(env!("CARGO_MANIFEST_DIR"), "/config/dev/limits.toml");
        let dev = DevCluster::start("127.0.0.1:0", &["--policies", policies]);
        let tests = env::current_exe().unwrap();
        let this_test = "--ignored client::readme::the_service_runs";
        let child = dev.shell(&format!("{IS_CHILD}=1 '{}' {this_test}", tests.display()));
        let report = String::from_utf8_lossy(&child.stdout);
        assert!(report.contains("ok. 1 passed"), "{child:?}");
        return;
    }

    let address = free_address(Ipv4Addr::LOCALHOST.into());
    thread::spawn(move || example(address).unwrap());
    eventually("the service listens", || {
        TcpStream::connect(address).is_ok()
    });
    for _ in 0..10 {
        assert_eq!(http::get(address, "/", &[]).body, "hello");
    }
    let denial = http::get(address, "/", &["X-Forwarded-For: 192.0.2.1"]);
    assert_eq!(denial.status, 429);
    assert!(denial.body.starts_with("Rate limit exceeded: 10/hour."));
}
