// The manual is Markdown that is also readable in the repository. Including it here makes rustdoc
// compile its examples. Markdown uses the first definition of a link label, so `rustdoc-links.txt`
// overrides the relative paths at the end of each page.
#![doc = include_str!("rustdoc-links.txt")]
#![doc = include_str!("README.md")]

macro_rules! pages {
    ($($name:ident: $path:literal,)*) => {$(
        #[doc = include_str!("rustdoc-links.txt")]
        #[doc = include_str!($path)]
        pub mod $name {}
    )*};
}

pages! {
    atomic_checks: "concepts/atomic-checks.md",
    clustering: "concepts/clustering.md",
    durability: "concepts/durability.md",
    guarantees: "concepts/guarantees.md",
    inline_limits: "concepts/inline-limits.md",
    limit_types: "concepts/limit-types.md",
    policies: "concepts/policies.md",
    getting_started: "getting-started.md",
    addresses: "guides/addresses.md",
    choosing_limits: "guides/choosing-limits.md",
    embedded: "guides/embedded.md",
    envoy: "guides/envoy.md",
    failure_handling: "guides/failure-handling.md",
    http: "guides/http.md",
    key_from: "guides/key-from.md",
    leases: "guides/leases.md",
    llm_gateway: "guides/llm-gateway.md",
    login: "guides/login.md",
    migrating: "guides/migrating.md",
    other_languages: "guides/other-languages.md",
    overrides: "guides/overrides.md",
    redis: "guides/redis.md",
    reverse_proxies: "guides/reverse-proxies.md",
    rust_client: "guides/rust-client.md",
    testing_applications: "guides/testing.md",
    tower: "guides/tower.md",
    user_and_address: "guides/user-and-address.md",
    architecture: "internals/architecture.md",
    consensus: "internals/consensus.md",
    dependencies: "internals/dependencies.md",
    design_decisions: "internals/design-decisions.md",
    simulator: "internals/simulator.md",
    storage: "internals/storage.md",
    testing: "internals/testing.md",
    access_control: "operations/access-control.md",
    building: "operations/building.md",
    capacity: "operations/capacity.md",
    certificates: "operations/certificates.md",
    changing_policies: "operations/changing-policies.md",
    cluster: "operations/cluster.md",
    compose: "operations/compose.md",
    console: "operations/console.md",
    installing: "operations/installing.md",
    kubernetes: "operations/kubernetes.md",
    lost_nodes: "operations/lost-nodes.md",
    monitoring: "operations/monitoring.md",
    restarting: "operations/restarting.md",
    scaling: "operations/scaling.md",
    single_node: "operations/single-node.md",
    traffic: "operations/traffic.md",
    benchmarks: "reference/benchmarks.md",
    caveats: "reference/caveats.md",
    cli: "reference/cli.md",
    configuration: "reference/configuration.md",
    glossary: "reference/glossary.md",
    grpc: "reference/grpc.md",
    http_api: "reference/http-api.md",
    http_errors: "reference/http-errors.md",
    quic: "reference/quic.md",
    quic_messages: "reference/quic-messages.md",
    runbook_clock: "runbooks/clock.md",
    runbook_data_loss: "runbooks/data-loss.md",
    runbook_disk: "runbooks/disk.md",
    runbook_node_down: "runbooks/node-down.md",
    runbook_outage: "runbooks/outage.md",
    runbook_overload: "runbooks/overload.md",
    runbook_policies: "runbooks/policies.md",
    runbook_tls: "runbooks/tls.md",
}
