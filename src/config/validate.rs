//! Validates a file without knowing in advance whether it is a `node.toml` or a `limits.toml`.

use std::path::Path;

use strum::IntoStaticStr;
use toml::de::DeValue;

use super::diagnostic::{ConfigError, Validated};
use super::source::SourceFile;
use super::{node, policies};

/// The two kinds of configuration file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum ConfigFileKind {
    /// `limits.toml`.
    Limits,
    /// `node.toml`.
    Node,
}

/// Detects the kind of the file from its top-level keys and validates it. Checks that depend on
/// the machine, such as whether certificates exist, are skipped.
///
/// # Errors
/// Returns [`ConfigError`] if the file cannot be read or is invalid.
pub fn validate(path: &Path) -> Result<Validated<ConfigFileKind>, ConfigError> {
    let source = SourceFile::read(path)?;
    let kind = detect_kind(&source);
    let warnings = match kind {
        ConfigFileKind::Limits => policies::parse(&source, policies::Purpose::Cluster)?.warnings,
        ConfigFileKind::Node => node::validate(&source)?,
    };
    Validated::new(kind, warnings)
}

fn detect_kind(source: &SourceFile) -> ConfigFileKind {
    let (root, _) = source.parse();
    let count_present = |keys: &[&str]| {
        let entries = root.get_ref().iter();
        // `policies` is a path in `node.toml`. As a table, it is a misspelling of `policy`.
        entries
            .filter(|(key, value)| key.get_ref() != "policies" || !holds_tables(value.get_ref()))
            .filter(|(key, _)| keys.contains(&key.get_ref().as_ref()))
            .count()
    };
    if count_present(node::TOP_LEVEL_KEYS) > count_present(policies::TOP_LEVEL_KEYS) {
        ConfigFileKind::Node
    } else {
        ConfigFileKind::Limits
    }
}

fn holds_tables(value: &DeValue<'_>) -> bool {
    value.is_table() || value.is_array()
}

#[cfg(test)]
mod tests {
    use super::ConfigFileKind::{Limits, Node};
    use super::*;

    #[test]
    fn the_kind_is_detected_from_the_majority_of_keys() {
        for (text, expected) in [
            ("", Limits),
            ("[policy.a]\nlimit = \"1/s\"", Limits),
            ("listen = \"127.0.0.1:1\"\n[log]", Node),
            ("listen = \n", Node),
            ("policies = \"limits.toml\"", Node),
            ("max_policies = 1\n[policy.a]\n[log]", Limits),
        ] {
            assert_eq!(detect_kind(&SourceFile::new("f", text)), expected, "{text}");
        }
    }

    #[test]
    fn a_policy_under_the_wrong_header_gets_the_right_one_as_a_hint() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f.toml");
        for (text, expected) in [
            ("[policies.a]\nlimit = \"100/min\"", "[policy.a]"),
            (
                "[policies.\"api.v2\"]\nlimits = [\"1/s\"]",
                "[policy.\"api.v2\"]",
            ),
            (
                "[[policies]]\nname = \"a\"\nlimit = \"1/s\"",
                "[policy.NAME]",
            ),
            ("[policies]\nlogin = \"5/min\"", "[policy.login]"),
            ("[rules.login]\nlimit = \"5/min\"", "[policy.login]"),
            ("[login]\nlimit = \"5/min\"", "[policy.login]"),
        ] {
            std::fs::write(&path, text).unwrap();
            let error = validate(&path).unwrap_err().to_string();
            assert!(
                error.contains(&format!("did you mean `{expected}`?")),
                "{error}"
            );
        }
    }

    #[test]
    fn reports_errors_in_both_kinds_of_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f.toml");
        for (text, expected) in [
            (
                "policy.a.limit = 3",
                ":1:18: error: `limit` must be a string",
            ),
            ("listen = 3", ":1:10: error: invalid value for `listen`"),
            (
                "[resp]\nlisten = \"0.0.0.0:7479\"",
                ":2:10: error: `resp.listen` (0.0.0.0:7479) is not a loopback address",
            ),
        ] {
            std::fs::write(&path, text).unwrap();
            let error = validate(&path).unwrap_err().to_string();
            let expected = format!("{}{expected}", path.display());
            assert!(error.starts_with(&expected), "{error}");
        }
        // Missing certificates are not an error here: they depend on the machine.
        std::fs::write(&path, "listen = \"0.0.0.0:1\"").unwrap();
        assert_eq!(validate(&path).unwrap().value, Node);
    }
}
