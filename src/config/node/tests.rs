use std::fs;
use std::os::unix::ffi::OsStringExt as _;
use std::time::Duration;

use proptest::prelude::*;
use ratelimit_core::types::{HeaderStyle, TokenRole};
use tempfile::TempDir;

use super::*;
use crate::LogFormat;
use crate::diagnostic::summarize;

/// Writes a `node.toml` and returns overrides that point to it.
fn write_config(text: &str) -> (TempDir, NodeFlags) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node.toml");
    fs::write(&path, text).unwrap();
    let overrides = NodeFlags {
        config: Some(path),
        ..NodeFlags::default()
    };
    (dir, overrides)
}

fn parse_text(text: &str) -> Result<NodeConfig, ConfigError> {
    parse(&SourceFile::new("f", text)).map(|(config, _)| config)
}

fn file_diagnostics(text: &str) -> Vec<String> {
    let (_dir, overrides) = write_config(text);
    summarize(NodeSources::new(overrides).load())
}

/// Loads flags against a data directory that has certificates and either data or only the remains
/// of an interrupted first start.
fn flag_diagnostics(has_data: bool, set: impl FnOnce(&mut NodeFlags)) -> Vec<String> {
    let dir = tempfile::tempdir().unwrap();
    let sst = has_data.then_some("database/000009.sst");
    for file in ["certs/ca.pem", "database/CURRENT"].into_iter().chain(sst) {
        let path = dir.path().join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "").unwrap();
    }
    let mut overrides = NodeFlags {
        data_dir: Some(dir.path().to_owned()),
        ..NodeFlags::default()
    };
    set(&mut overrides);
    summarize(NodeSources::new(overrides).load())
}

/// Asserts that there is one diagnostic per prefix, in this order.
#[track_caller]
fn assert_prefixes(diagnostics: &[String], prefixes: &[&str]) {
    assert_eq!(diagnostics.len(), prefixes.len(), "{diagnostics:#?}");
    for (diagnostic, prefix) in diagnostics.iter().zip(prefixes) {
        assert!(diagnostic.starts_with(prefix), "{diagnostic}");
    }
}

#[test]
fn without_a_file_or_flags_everything_is_default() {
    let loaded = NodeSources::new(NodeFlags::default()).load().unwrap();
    assert_eq!(loaded.value, NodeConfig::default());
    assert_eq!(loaded.warnings, []);
}

const EVERY_KEY: &str = r#"
    data_dir = "d"
    listen = "[::1]:1"
    policies = "/etc/p.toml"
    follow_policies = true
    certs = "../c"
    insecure = true
    create = false
    workers = 3
    after_power_loss = "quarantine"
    table = { max_keys = 5, max_memory = "3MiB" }
    [cluster]
    id = "000000000000000000000000000000ff"
    join = ["a.example:1", "[::2]:2"]
    advertise = "b.example:3"
    weight = 4
    replicas = 3
    zone = "rack-7"
    repair_after = "30s"
    leave_on_terminate = true
    hand_off_bytes_per_second = "5MiB"
    [storage]
    sync_interval = "2s"
    checkpoint_interval = "500ms"
    checkpoint_bytes = "2MiB"
    min_free_space = "3MiB"
    [clock]
    max_error = "off"
    [server]
    max_connections = 6
    max_in_flight = 7
    drain_timeout = "0s"
    [udp]
    disable_gso = true
    max_mtu = 1400
    [waiters]
    max_per_key = 8
    max_per_caller = 9
    max_per_node = 10
    [log]
    format = "json"
    level = "debug"
    [http]
    listen = "127.0.0.1:8"
    headers = "both"
    token_file = "token"
    token_name = "alice"
    allow_anonymous = false
    tokens = [{ file = "search", role = "client", policies = ["search-*"] }]
    probe_listen = "127.0.0.1:9"
    timeout = "250ms"
    max_connection_age = "off"
    tls_cert = "tls/own.pem"
    tls_key = "/run/own.key"
    tls_client_ca = "clients.pem"
    [resp]
    listen = "127.0.0.1:8"
    tls = true
"#;

#[test]
fn a_file_can_set_every_key() {
    let (dir, overrides) = write_config(EVERY_KEY);
    let expected = NodeConfig {
        data_dir: dir.path().join("d"),
        listen: "[::1]:1".parse().unwrap(),
        policies: "/etc/p.toml".into(),
        follow_policies: true,
        certs: Some(dir.path().join("../c")),
        insecure: true,
        create: false,
        workers: 3,
        after_power_loss: AfterPowerLoss::Quarantine,
        cluster: ClusterConfig {
            id: Some(255),
            join: vec!["a.example:1".into(), "[::2]:2".into()],
            advertise: Some("b.example:3".into()),
            weight: 4,
            replicas: 3,
            zone: "rack-7".to_owned(),
            repair_after: Duration::from_secs(30),
            leave_on_terminate: true,
            hand_off_bytes_per_second: 5 << 20,
        },
        table: TableConfig {
            max_keys: 5,
            max_memory_bytes: Some(3 << 20),
        },
        storage: StorageConfig {
            sync_interval: Duration::from_secs(2),
            checkpoint_interval: Duration::from_millis(500),
            checkpoint_bytes: 2 << 20,
            min_free_space: 3 << 20,
        },
        clock: ClockConfig { max_error: None },
        server: ServerConfig {
            max_connections: 6,
            max_in_flight: 7,
            drain_timeout: Duration::ZERO,
        },
        udp: UdpConfig {
            disable_gso: true,
            max_mtu: 1400,
        },
        waiters: WaitersConfig::new(8, 9, 10),
        log: LogConfig {
            format: LogFormat::Json,
            level: "debug".into(),
            otlp: None,
        },
        http: HttpConfig {
            listen: Some("127.0.0.1:8".parse().unwrap()),
            headers: HeaderStyle::Both,
            token: None,
            probe_listen: Some("127.0.0.1:9".parse().unwrap()),
            tokens: vec![TokenConfig {
                policies: Some(vec!["search-*".into()]),
                ..TokenConfig::new(dir.path().join("search"), TokenRole::Client)
            }],
            allow_anonymous: false,
            token_name: "alice".into(),
            token_file: Some(dir.path().join("token")),
            timeout: Duration::from_millis(250),
            max_connection_age: None,
            tls_cert: Some(dir.path().join("tls/own.pem")),
            tls_key: Some("/run/own.key".into()),
            tls_client_ca: Some(dir.path().join("clients.pem")),
        },
        resp: RespConfig {
            listen: Some("127.0.0.1:8".parse().unwrap()),
            tls: true,
        },
    };
    let loaded = NodeSources::new(overrides).load().unwrap();
    assert_eq!(loaded.value, expected);
    assert_eq!(loaded.warnings, []);
}

const SAMPLE: &str = include_str!("../../../config/node.toml");

/// The sample, with the keys that it comments out.
fn uncommented_sample() -> SourceFile {
    let is_assignment = |line: &&str| {
        let is_key = |key: &str| key.bytes().all(|b| b.is_ascii_lowercase() || b == b'_');
        *line == "[[http.tokens]]" || line.split_once(" = ").is_some_and(|(key, _)| is_key(key))
    };
    let uncommented: Vec<&str> = SAMPLE
        .lines()
        .map(|line| {
            line.strip_prefix("# ")
                .filter(is_assignment)
                .unwrap_or(line)
        })
        .collect();
    SourceFile::new("node.toml", &uncommented.join("\n"))
}

#[test]
fn the_sample_shows_every_key_with_its_default() {
    assert_eq!(parse_text(SAMPLE).unwrap(), NodeConfig::default());

    let source = uncommented_sample();
    assert_eq!(validate(&source).unwrap(), []);
    let config = parse(&source).unwrap().0;
    let default = NodeConfig::default();
    assert_eq!(config.certs_dir(), default.certs_dir());
    assert_eq!(config.advertised_address(), default.advertised_address());

    let (root, _) = source.parse();
    for (name, known) in TABLES {
        let table = match root.get_ref().get(*name) {
            Some(section) => section.get_ref().as_table().unwrap(),
            None => root.get_ref(),
        };
        let mut keys: Vec<_> = table.keys().collect();
        keys.sort_by_key(|key| key.span().start);
        let keys: Vec<&str> = keys.iter().map(|key| key.get_ref().as_ref()).collect();
        assert_eq!(keys, *known, "[{name}]");
    }
}

#[test]
fn flags_override_the_file_and_are_relative_to_the_working_directory() {
    let (dir, mut overrides) =
        write_config("data_dir = \"d\"\nworkers = 2\n[log]\nlevel = \"warn\"");
    let config = NodeSources::new(overrides.clone()).load().unwrap().value;
    assert_eq!(config.data_dir, dir.path().join("d"));
    assert_eq!(config.policies, dir.path().join("limits.toml"));
    assert_eq!(config.certs_dir(), dir.path().join("d/certs"));

    overrides.data_dir = Some("e".into());
    overrides.policies = Some("p.toml".into());
    overrides.listen = Some("127.0.0.1:9".parse().unwrap());
    overrides.create = true;
    overrides.insecure = true;
    overrides.workers = Some(3);
    overrides.log_format = Some(LogFormat::Json);
    overrides.log_level = Some("error".into());
    let config = NodeSources::new(overrides.clone()).load().unwrap().value;
    assert_eq!(config.data_dir, Path::new("e"));
    assert_eq!(config.policies, Path::new("p.toml"));
    assert_eq!(config.certs_dir(), Path::new("e/certs"));
    assert_eq!(config.listen.port(), 9);
    assert!(config.create && config.insecure);
    assert_eq!(config.workers, 3);
    assert_eq!(config.log.format, LogFormat::Json);
    assert_eq!(config.log.level, "error");

    overrides.certs = Some("c".into());
    let config = NodeSources::new(overrides).load().unwrap().value;
    assert_eq!(config.certs_dir(), Path::new("c"));
}

#[test]
fn an_invalid_value_is_reported_with_its_key_and_position() {
    #[rustfmt::skip]
    let cases = [
        ("listen", r#""localhost""#, "expected a host and port"),
        ("data_dir", r#""""#, "the path is empty"),
        ("policies", "3", "expected a path, in quotes"),
        ("workers", "1025", "must be from 0 to 1024"),
        ("workers", "-1", "must be from 0 to 1024"),
        ("insecure", r#""true""#, "invalid type: string \"true\", expected a boolean"),
        ("after_power_loss", r#""quarantin""#, r#"expected "accept" or "quarantine"; did you mean `quarantine`?"#),
        ("cluster.join", r#""a:1""#, "invalid type: string \"a:1\", expected a sequence"),
        ("cluster.weight", "0", "must be from 1 to 16"),
        ("cluster.hand_off_bytes_per_second", r#""1KiB""#, "must be from 64KiB to 16GiB"),
        ("table.max_memory", r#""2Gib""#, "unknown unit `Gib`; did you mean `GiB`?"),
        ("storage.checkpoint_bytes", "64", r#"expected a size such as "64MiB", in quotes"#),
        ("storage.sync_interval", r#""1""#, "`1` is not an integer followed by a unit; expected a duration"),
        ("storage.checkpoint_interval", r#""99ms""#, "must be from 100ms to 1hour"),
        ("clock.max_error", r#""of""#, r#"`of` is not an integer followed by a unit; expected "off" or"#),
        ("log.level", r#""inof""#, ""),
        ("log.format", r#""text""#, r#"expected "human" or "json""#),
        ("server.max_in_flight", "0", "must be from 1 to 10000000"),
        ("server.max_connections", "1.5", "invalid type: floating point `1.5`, expected an integer from 1 to"),
        ("server.drain_timeout", r#""99999999999999999999s""#, "must be from 0s to 1hour"),
        ("udp.max_mtu", "1279", "must be from 1280 to 9000"),
        ("http.listen", r#""7480""#, "expected a host and port"),
        ("http.headers", r#""x""#, "expected \""),
        ("http.timeout", r#""2min""#, "must be from 1ms to 1min"),
    ];
    for (key, value, message) in cases {
        let column = key.len() + 4;
        let expected = format!("2:{column}: error: invalid value for `{key}`: {message}");
        assert_prefixes(
            &file_diagnostics(&format!("\n{key} = {value}")),
            &[&expected],
        );
    }
    assert_prefixes(
        &file_diagnostics("[cluster]\njoin = [\"a:1\", 3]"),
        &["2:16: error: invalid value for `cluster.join`"],
    );
    for text in ["table = 1", "table = []"] {
        let expected = ["1:9: error: `table` must be a table"];
        assert_eq!(file_diagnostics(text), expected);
    }
}

#[test]
fn all_unknown_keys_are_reported_with_hints() {
    let text = "data-dir = \"x\"\nsync_interval = \"1s\"\n[storag]\n[log]\nlisten = \"\"\n\
                [cluster]\nwieght = 2\n[http]\ntoken = \"0123456789abcdef\"";
    assert_prefixes(
        &file_diagnostics(text),
        &[
            "1:1: error: unknown key `data-dir` at the top level | did you mean `data_dir`?",
            "2:1: error: unknown key `sync_interval` at the top level | `sync_interval` belongs in [storage]",
            "3:2: error: unknown key `storag` at the top level | did you mean `storage`?",
            "5:1: error: unknown key `listen` in [log] | `listen` belongs at the top level",
            "7:1: error: unknown key `wieght` in [cluster] | did you mean `weight`?",
            "9:1: error: unknown key `token` in [http] | did you mean `tokens`?",
        ],
    );
}

#[test]
fn cluster_values_are_checked_in_the_file() {
    let text = "[cluster]\njoin = [\"a:1\", \"b\", \"c:x\"]\nadvertise = \"0.0.0.0:7400\"\n\
                replicas = 2\nzone = \"a\\nb\"";
    assert_prefixes(
        &file_diagnostics(text),
        &[
            "2:16: error: address \"b\" has no port | for the default port, write \"b:7400\"",
            "2:21: error: invalid address \"c:x\" | expected host:port",
            "3:13: error: cannot advertise the wildcard address \"0.0.0.0:7400\"",
            "4:12: error: `replicas` must be 1 or 3",
            "5:8: error: `zone` must be at most 64 bytes",
        ],
    );
}

#[test]
fn flags_are_checked_like_keys() {
    let diagnostics = flag_diagnostics(true, |flags| {
        flags.join = Some(vec!["limits-2".into()]);
        flags.advertise = Some("[::]:7400".into());
        flags.weight = Some(17);
        flags.log_level = Some("loud".into());
    });
    assert_prefixes(
        &diagnostics,
        &[
            "--join: error: address \"limits-2\" has no port",
            "--advertise: error: cannot advertise the wildcard address \"[::]:7400\"",
            "--weight: error: `weight` must be from 1 to 16",
            "--log-level: error: ",
        ],
    );
}

#[test]
fn a_missing_file_is_named_in_the_error() {
    let overrides = NodeFlags {
        config: Some("no/such/node.toml".into()),
        ..NodeFlags::default()
    };
    let error = NodeSources::new(overrides).load().unwrap_err();
    assert_eq!(
        error.to_string(),
        "cannot read no/such/node.toml; check that it exists and is readable"
    );
    assert!(std::error::Error::source(&error).is_some());
}

#[test]
fn create_and_join_conflict_only_on_the_first_start() {
    let both = |flags: &mut NodeFlags| {
        flags.create = true;
        flags.join = Some(vec!["127.0.0.1:7401".into()]);
    };
    let conflict = "--join: error: `create` and `join` cannot be used together";
    assert_prefixes(&flag_diagnostics(false, both), &[conflict]);
    assert_prefixes(&flag_diagnostics(true, both), &[]);
}

#[test]
fn a_joining_node_must_be_reachable_by_its_seeds() {
    let join_from_wildcard = |advertise: Option<&str>| {
        flag_diagnostics(false, |flags| {
            flags.listen = Some("0.0.0.0:7400".parse().unwrap());
            flags.join = Some(vec!["b.example:7401".into()]);
            flags.advertise = advertise.map(str::to_owned);
        })
    };
    assert_eq!(
        join_from_wildcard(None),
        [
            "--listen: error: other nodes cannot reach this node: `listen` is the wildcard \
             0.0.0.0:7400 (`cluster.join` is set by --join) | set `advertise`, or pass --advertise HOST:PORT"
        ]
    );
    assert_prefixes(&join_from_wildcard(Some("a.example:7400")), &[]);

    let join_from_loopback = flag_diagnostics(false, |flags| {
        flags.join = Some(vec!["10.0.0.2:7400".into()]);
    });
    assert_prefixes(
        &join_from_loopback,
        &["settings: error: 10.0.0.2:7400 cannot reach this node at 127.0.0.1:7400"],
    );

    let create_on_wildcard = flag_diagnostics(false, |flags| {
        flags.listen = Some("0.0.0.0:7400".parse().unwrap());
        flags.create = true;
    });
    assert_prefixes(&create_on_wildcard, &[]);
}

#[test]
fn the_listen_address_is_advertised_unless_it_is_a_wildcard() {
    for (listen, advertise, expected) in [
        ("10.0.0.1:7400", None, Some("10.0.0.1:7400")),
        ("127.0.0.1:0", None, Some("127.0.0.1:0")),
        ("0.0.0.0:7400", None, None),
        ("[::]:7400", None, None),
        ("[::]:7400", Some("a.example:1"), Some("a.example:1")),
    ] {
        let mut config = NodeConfig {
            listen: listen.parse().unwrap(),
            ..NodeConfig::default()
        };
        config.cluster.advertise = advertise.map(str::to_owned);
        assert_eq!(config.advertised_address().as_deref(), expected, "{listen}");
    }
}

#[test]
fn a_public_address_requires_certificates_or_insecure() {
    let public = "listen = \"0.0.0.0:7400\"\n";
    let (dir, overrides) = write_config(public);
    let diagnostics = summarize(NodeSources::new(overrides.clone()).load());
    assert_prefixes(
        &diagnostics,
        &["1:10: error: `listen` (0.0.0.0:7400) is not a loopback address"],
    );
    for command in ["certs init --dir", "certs node NAME --host HOST --dir"] {
        assert!(diagnostics[0].contains(command), "{diagnostics:?}");
    }

    // An empty directory is not enough.
    let certs = dir.path().join("data/certs");
    fs::create_dir_all(&certs).unwrap();
    assert!(NodeSources::new(overrides.clone()).load().is_err());
    fs::write(certs.join("ca.pem"), "").unwrap();
    assert_prefixes(&summarize(NodeSources::new(overrides).load()), &[]);

    assert_prefixes(
        &file_diagnostics(&format!("{public}insecure = true")),
        &["2:12: warning: `insecure` lets anyone"],
    );
}

#[test]
fn only_loopback_addresses_are_private() {
    for (listen, is_public) in [
        ("127.0.0.1:1", false),
        ("127.9.9.9:1", false),
        ("[::1]:1", false),
        ("[::ffff:127.0.0.1]:1", false),
        ("0.0.0.0:1", true),
        ("[::]:1", true),
        ("10.0.0.1:1", true),
    ] {
        let config = NodeConfig {
            listen: listen.parse().unwrap(),
            certs: Some("no/such/dir".into()),
            ..NodeConfig::default()
        };
        assert_eq!(config.is_public(), is_public, "{listen}");
        assert_eq!(config.check().is_empty(), !is_public, "{listen}");
    }
}

#[test]
fn mistakes_in_access_settings_are_reported_with_their_line() {
    let client = "[[http.tokens]]\nfile = 't'\nrole = 'client'";
    #[rustfmt::skip]
    let cases = [
        (format!("{client}\npolicy = ['a']"), "5:1: error: ", "unknown field `policy`"),
        (format!("{client}\npolicies = []"), "2:1: error: ", "`policies` is empty"),
        (client.replace("client", "clients"), "4:8: error: ", "did you mean"),
        (format!("{client}\nname = ''"), "5:8: error: ", "a name of 1 to 64 bytes"),
        (format!("{client}\n{client}\nname = 't'"), "2:1: warning: ", "also named `t`"),
        ("[[http.tokens]]\nfile = 't'".into(), "2:1: error: ", "missing field `role`"),
        (format!("allow_anonymous = true\n{client}"), "2:19: warning: ", "will open the node"),
        ("listen = '[::1]:1'\nprobe_listen = '[::1]:1'".into(), "3:16: error: ", "same address"),
    ];
    for (text, prefix, cause) in cases {
        let diagnostics = file_diagnostics(&format!("[http]\n{text}"));
        assert_prefixes(&diagnostics, &[prefix]);
        assert!(diagnostics[0].contains(cause), "{diagnostics:?}");
    }
    let public = format!("[http]\nlisten = '0.0.0.0:1'\n{client}");
    assert_prefixes(&file_diagnostics(&public), &[]);
}

#[test]
fn all_removed_keys_are_reported_with_their_replacement() {
    // The first two are in the previous release's sample, with these values.
    let text = "[http]\ndeny_status = 429\nkey_from = 'request'\ntrusted_proxies = 0\n";
    let in_file = file_diagnostics(text);
    assert_prefixes(
        &in_file,
        &[
            "2:1: error: `http.deny_status` has been removed",
            "3:1: error: `http.key_from` has been removed",
            "4:1: error: `http.trusted_proxies` has been removed",
        ],
    );

    let in_environment = env_diagnostics(&[
        ("RATELIMITD_HTTP_DENY_STATUS", "403"),
        ("RATELIMITD_HTTP_KEY_FROM", "client-address"),
        ("RATELIMITD_HTTP_TRUSTED_PROXIES", "1"),
    ]);
    assert_prefixes(
        &in_environment,
        &[
            "RATELIMITD_HTTP_DENY_STATUS: error: `http.deny_status` has been removed",
            "RATELIMITD_HTTP_KEY_FROM: error: `http.key_from` has been removed",
            "RATELIMITD_HTTP_TRUSTED_PROXIES: error: `http.trusted_proxies` has been removed",
        ],
    );

    for diagnostics in [in_file, in_environment] {
        let replacements = ["&deny_status=", "&key_from=", "&trusted_proxies="];
        for (diagnostic, replacement) in diagnostics.iter().zip(replacements) {
            assert!(diagnostic.contains("/v1/forward-auth/"), "{diagnostic}");
            assert!(diagnostic.contains(replacement), "{diagnostic}");
        }
    }
}

#[test]
fn warns_about_leaving_with_the_default_drain_timeout() {
    let leaves = "[cluster]\nleave_on_terminate = true\n";
    assert_prefixes(
        &file_diagnostics(leaves),
        &["2:22: warning: with `leave_on_terminate`, the default `drain_timeout`"],
    );
    let has_time = format!("{leaves}[server]\ndrain_timeout = \"5min\"");
    assert_prefixes(&file_diagnostics(&has_time), &[]);
}

/// Formats an `[http]` table that sets each of `file_keys` to some path.
fn http_table(listen: Option<&str>, file_keys: &[&str]) -> String {
    let mut lines = vec!["[http]".to_owned()];
    lines.extend(file_keys.iter().map(|key| format!("{key} = \"file\"")));
    lines.extend(listen.map(|address| format!("listen = \"{address}\"")));
    lines.join("\n")
}

#[test]
fn public_http_without_client_certificates_requires_a_token() {
    for (listen, is_public) in [
        (None, false),
        (Some("127.0.0.1:7480"), false),
        (Some("[::1]:7480"), false),
        (Some("0.0.0.0:7480"), true),
        (Some("192.0.2.1:7480"), true),
    ] {
        for (keys, expected) in [
            (&[][..], is_public),
            (&["tls_cert", "tls_key"], is_public),
            (&["tls_cert", "tls_key", "tls_client_ca"], false),
        ] {
            let diagnostics = file_diagnostics(&http_table(listen, keys));
            let is_refused = diagnostics.concat().contains("error: `http.listen`");
            assert_eq!(is_refused, expected, "{listen:?} {keys:?}");
        }
    }
}

#[test]
fn the_tls_certificate_and_key_must_be_set_together() {
    let listen = Some("127.0.0.1:7480");
    #[rustfmt::skip]
    let cases = [
        (None, &[][..], None),
        (listen, &[], None),
        (listen, &["tls_cert", "tls_key"], None),
        (listen, &["tls_cert", "tls_key", "tls_client_ca"], None),
        (listen, &["tls_cert"], Some("2:12: error: `tls_cert` requires `tls_key`")),
        (listen, &["tls_cert", "tls_client_ca"], Some("2:12: error: `tls_cert` requires `tls_key`")),
        (listen, &["tls_key"], Some("2:11: error: `tls_key` requires `tls_cert`")),
        (listen, &["tls_client_ca"], Some("2:17: error: `tls_client_ca` requires")),
        (None, &["tls_cert", "tls_key"], Some("2:12: warning: `tls_cert` has no effect")),
    ];
    for (listen, keys, expected) in cases {
        let diagnostics = file_diagnostics(&http_table(listen, keys));
        assert_prefixes(&diagnostics, expected.as_slice());
    }
}

#[test]
fn a_flag_can_supply_the_certificate_for_a_key_in_the_file() {
    let (dir, mut overrides) = write_config(&http_table(Some("127.0.0.1:0"), &["tls_key"]));
    overrides.http_cert = Some("own.pem".into());
    let http = NodeSources::new(overrides).load().unwrap().value.http;
    assert_eq!(http.tls_cert, Some("own.pem".into()));
    assert_eq!(http.tls_key, Some(dir.path().join("file")));
}

#[test]
fn public_resp_requires_a_client_token_or_insecure() {
    let public = "[resp]\nlisten = \"0.0.0.0:7479\"\n";
    assert_prefixes(
        &file_diagnostics(public),
        &["2:10: error: `resp.listen` (0.0.0.0:7479) is not a loopback address"],
    );
    let with_token = |role| format!("{public}[[http.tokens]]\nfile = 't'\nrole = '{role}'");
    assert_prefixes(&file_diagnostics(&with_token("client")), &[]);
    assert_prefixes(&file_diagnostics(&with_token("admin")), &["2:10: error"]);

    let (_dir, mut overrides) = write_config("insecure = true");
    overrides.resp = Some("0.0.0.0:7479".parse().unwrap());
    assert_prefixes(
        &summarize(NodeSources::new(overrides).load()),
        &["--resp: warning: `insecure` lets anyone"],
    );
}

#[test]
fn one_setting_opens_every_public_port() {
    let public = "http.listen = ':7480'\nresp.listen = ':7479'\n";
    assert_prefixes(&file_diagnostics(public), &["1:15: error", "2:15: error"]);
    let anonymous = format!("{public}http.allow_anonymous = true");
    assert_prefixes(&file_diagnostics(&anonymous), &[]);
    let insecure = format!("{public}insecure = true");
    assert_prefixes(
        &file_diagnostics(&insecure),
        &["1:15: warning", "2:15: warning"],
    );
}

#[test]
fn tls_on_the_redis_port_needs_the_certificate_of_http() {
    assert_prefixes(
        &file_diagnostics("resp.tls = true"),
        &["1:12: error: `tls` uses the certificate"],
    );
    let complete = "resp.tls = true\nhttp.tls_cert = 'c'\nhttp.tls_key = 'k'";
    assert_prefixes(&file_diagnostics(complete), &[]);
}

#[test]
fn diagnostics_never_contain_passwords_or_tokens() {
    for text in [
        "[resp]\npassword = 1234567",
        "[resp]\npassword = \"a\\qb1234567\"",
        "[resp]\npassword: 1234567",
        "[resp]\n  pasword = \"1234567\"",
        "[resp]\nrequirepass = \"1234567\"",
        "resp.password = 1234567",
        "resp = { password = \"1234567\", listen = \"here\" }",
        "resp = { listen = \"here\", \"password\" = \"1234567\" }",
        "[http]\ntoken = \"1234567\"",
    ] {
        let error = parse_text(text).unwrap_err();
        let output = format!("{error} {error:?}");
        assert!(output.contains(" | "), "no excerpt in {output}");
        assert!(!output.contains("1234567"), "{output}");
    }
}

fn load_env(
    overrides: NodeFlags,
    variables: &[(&str, &str)],
) -> Result<Validated<NodeConfig>, ConfigError> {
    let variables = variables
        .iter()
        .map(|&(name, value)| (name.into(), value.into()));
    NodeSources {
        flags: overrides,
        variables: variables.collect(),
    }
    .load()
}

fn env_diagnostics(variables: &[(&str, &str)]) -> Vec<String> {
    summarize(load_env(NodeFlags::default(), variables))
}

/// Translates a table of `source` into variables, as the manual describes.
fn to_variables(
    prefix: &str,
    table: &DeTable<'_>,
    source: &SourceFile,
) -> Vec<(OsString, OsString)> {
    let text = |value: &toml::Spanned<DeValue<'_>>| source.text()[value.span()].to_owned();
    let unquoted = |value: &toml::Spanned<DeValue<'_>>| text(value).trim_matches('"').to_owned();
    let inline_table = |value: &toml::Spanned<DeValue<'_>>| {
        let fields = value.get_ref().as_table().unwrap().iter();
        let fields = fields.map(|(key, value)| format!("{} = {}", key.get_ref(), text(value)));
        format!("{{ {} }}", fields.collect::<Vec<_>>().join(", "))
    };
    let mut variables = Vec::new();
    for (key, value) in table {
        let name = format!("{prefix}_{}", key.get_ref().to_uppercase());
        let value = match value.get_ref() {
            DeValue::Table(table) => {
                variables.extend(to_variables(&name, table, source));
                continue;
            }
            DeValue::Array(items) if items.iter().any(|item| item.get_ref().is_table()) => {
                format!(
                    "[{}]",
                    items
                        .iter()
                        .map(inline_table)
                        .collect::<Vec<_>>()
                        .join(", ")
                )
            }
            DeValue::Array(items) => items.iter().map(unquoted).collect::<Vec<_>>().join(","),
            _ => unquoted(value),
        };
        variables.push((name.into(), value.into()));
    }
    variables
}

/// The page is generated from the sample, so a new key needs a comment there.
#[test]
fn the_manual_lists_the_variable_of_every_key() {
    let page = include_str!("../../docs/reference/node-toml.md");
    let source = uncommented_sample();
    for (name, _) in to_variables("RATELIMITD", source.parse().0.get_ref(), &source) {
        let name = name.to_str().unwrap();
        assert!(page.split(['`', '=']).any(|code| code == name), "{name}");
    }
}

#[test]
fn a_variable_can_set_every_key() {
    // The sample has every key, and `EVERY_KEY` has values other than the defaults.
    for source in [uncommented_sample(), SourceFile::new("f", EVERY_KEY)] {
        let variables = to_variables("RATELIMITD", source.parse().0.get_ref(), &source);
        let loaded = NodeSources {
            flags: NodeFlags::default(),
            variables,
        }
        .load();
        assert_eq!(loaded.unwrap().value, parse(&source).unwrap().0);
    }
}

#[test]
fn a_variable_overrides_the_file_and_a_flag_overrides_both() {
    let (dir, file) = write_config(
        "workers = 1\ndata_dir = 'd'\ncerts = 'c'\ninsecure = true\n\
         [log]\nlevel = 'warn'\nformat = 'json'\n[[http.tokens]]\nfile = 'a'\nrole = 'admin'",
    );
    let path = file.config.unwrap();
    let variables = [
        ("RATELIMITD_CONFIG", path.to_str().unwrap()),
        ("RATELIMITD_WORKERS", "2"),
        ("RATELIMITD_DATA_DIR", "e"),
        ("RATELIMITD_INSECURE", "false"),
        ("RATELIMITD_LOG_LEVEL", "error"),
        (
            "RATELIMITD_HTTP_TOKENS",
            "[{ file = 'b', role = 'client' }]",
        ),
        ("RATELIMIT_WORKERS", "not ours"),
    ];
    let mut flags = NodeFlags {
        workers: Some(3),
        ..NodeFlags::default()
    };
    let config = load_env(flags.clone(), &variables).unwrap().value;
    assert_eq!(config.workers, 3);
    assert!(!config.insecure);
    assert_eq!(config.log.level, "error");
    assert_eq!(config.log.format, LogFormat::Json);
    // Only the file's paths are relative to the file.
    assert_eq!(config.certs, Some(dir.path().join("c")));
    assert_eq!(config.data_dir, Path::new("e"));
    assert_eq!(
        config.http.tokens,
        [TokenConfig::new("b", TokenRole::Client)]
    );

    let (_other_dir, other) = write_config("");
    flags.config = other.config;
    assert_eq!(load_env(flags, &variables).unwrap().value.certs, None);
}

#[test]
fn the_key_determines_the_type_of_a_variable() {
    let variables = [
        ("RATELIMITD_CLUSTER_ZONE", "1"),
        ("RATELIMITD_HTTP_TOKEN_NAME", "[\"a\", 1]"),
        ("RATELIMITD_LOG_LEVEL", "info,quinn=warn"),
    ];
    let config = load_env(NodeFlags::default(), &variables).unwrap().value;
    assert_eq!(config.cluster.zone, "1");
    assert_eq!(config.http.token_name, "[\"a\", 1]");
    assert_eq!(config.log.level, "info,quinn=warn");
    for (text, expected) in [
        ("", &[][..]),
        ("[::1]:1", &["[::1]:1"]),
        ("[::1]:1, b:2", &["[::1]:1", "b:2"]),
        ("['a:1', 'b:2']", &["a:1", "b:2"]),
    ] {
        let variables = [("RATELIMITD_CLUSTER_JOIN", text)];
        let config = load_env(NodeFlags::default(), &variables).unwrap().value;
        assert_eq!(config.cluster.join, expected, "{text}");
    }
}

#[test]
fn all_unknown_variables_are_reported_with_hints() {
    let cases = [
        ("RATELIMITD_DATADIR", "did you mean `RATELIMITD_DATA_DIR`?"),
        ("RATELIMITD_workers", "did you mean `RATELIMITD_WORKERS`?"),
        ("RATELIMITD_CONFG", "did you mean `RATELIMITD_CONFIG`?"),
        ("RATELIMITD_JOIN", "did you mean `RATELIMITD_CLUSTER_JOIN`?"),
        ("RATELIMITD_HTTP", "the prefix RATELIMITD_ is reserved"),
        ("RATELIMITD_PORT", "the prefix RATELIMITD_ is reserved"),
        ("RATELIMITD_", "the prefix RATELIMITD_ is reserved"),
    ];
    let expected =
        cases.map(|(name, hint)| format!("{name}: error: unknown environment variable | {hint}"));
    assert_prefixes(
        &env_diagnostics(&cases.map(|(name, _)| (name, "1"))),
        &expected.each_ref().map(String::as_str),
    );
}

#[test]
fn an_invalid_variable_is_named_in_the_error() {
    #[rustfmt::skip]
    let cases = [
        ("WORKERS", "many", "expected an integer from 0 to 1024"),
        ("WORKERS", "1025", "expected an integer from 0 to 1024"),
        ("WORKERS", "", "expected an integer from 0 to 1024"),
        ("INSECURE", "1", "expected `true` or `false`"),
        ("DATA_DIR", "", "the path is empty"),
        ("HTTP_TIMEOUT", "2min", "must be from 1ms to 1min"),
        ("HTTP_TIMEOUT", "2", "expected a duration"),
        ("HTTP_TOKENS", "[{ file = 't' }]", "missing field `role`"),
        ("HTTP_TOKENS", "[{ file = ", "expected an array in TOML syntax"),
        ("HTTP_TOKENS", "[{ file = 't', role = 'client', policies = [] }]", "`policies` is empty"),
        ("HTTP_TLS_KEY", "k", "`tls_key` requires `tls_cert`"),
        ("CLUSTER_JOIN", "a:1,b", "address \"b\" has no port"),
        ("RESP_LISTEN", "0.0.0.0:1", "a client token is required"),
        ("CONFIG", "no/such/file", "cannot read \"no/such/file\""),
    ];
    for (suffix, value, cause) in cases {
        let name = format!("RATELIMITD_{suffix}");
        let diagnostics = env_diagnostics(&[(&name, value)]);
        assert_prefixes(&diagnostics, &[&format!("{name}: error: ")]);
        assert!(diagnostics[0].contains(cause), "{diagnostics:?}");
    }
}

#[test]
fn a_conflict_with_the_file_names_the_variable() {
    let (_dir, file) = write_config("http.probe_listen = '[::1]:1'");
    assert_prefixes(
        &summarize(load_env(file, &[("RATELIMITD_HTTP_LISTEN", "[::1]:1")])),
        &[
            "1:21: error: `probe_listen` is the same address as `listen` (`http.listen` is set by \
           RATELIMITD_HTTP_LISTEN)",
        ],
    );
}

#[test]
fn errors_about_variables_never_contain_passwords_or_tokens() {
    let too_long = "1234567".repeat(100);
    for variable in [
        ("RATELIMITD_RESP_PASSWORD", too_long.as_str()),
        ("RATELIMITD_RESP_PASWORD", "1234567"),
        ("RATELIMITD_HTTP_TOKEN", "1234567"),
        ("RATELIMITD_HTTP_TOKENS", "1234567"),
        ("RATELIMITD_HTTP_TOKENS", "x1234567"),
        ("RATELIMITD_HTTP_TOKENS", "['1234567']"),
        ("RATELIMITD_HTTP_TOKENS", "[{ token = '1234567' }]"),
    ] {
        let error = load_env(NodeFlags::default(), &[variable]).unwrap_err();
        let output = format!("{error} {error:?}");
        assert!(output.starts_with(variable.0), "{output}");
        assert!(!output.contains("1234567"), "{output}");
    }
}

#[test]
fn invalid_utf8_is_an_error_only_in_our_variables() {
    let invalid = |prefix: &str| OsString::from_vec([prefix.as_bytes(), &[0xff]].concat());
    let variables = [
        (invalid("OTHER"), invalid("")),
        ("RATELIMITD_DATA_DIR".into(), invalid("")),
        (invalid("RATELIMITD_"), "1".into()),
    ];
    assert_prefixes(
        &summarize(
            NodeSources {
                flags: NodeFlags::default(),
                variables: variables.into(),
            }
            .load(),
        ),
        &[
            "RATELIMITD_DATA_DIR: error: the value is not valid UTF-8",
            "RATELIMITD_\u{fffd}: error: unknown environment variable",
        ],
    );
}

proptest! {
    #[test]
    fn arbitrary_values_never_panic(
        key in prop::sample::select(TOP_LEVEL_KEYS),
        value in ".{0,20}",
        quoted: bool,
    ) {
        let text = if quoted { format!("{key} = \"{value}\"") } else { format!("{key} = {value}") };
        if let Err(error) = parse_text(&text) {
            prop_assert!(!error.diagnostics().is_empty());
            prop_assert!(!error.to_string().is_empty());
        }
    }
}
